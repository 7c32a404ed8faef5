"""Lookups in known_hosts, with the real ssh-keygen."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from metalk8s_expand.platform.ssh.host_keys import UNREADABLE_KEY, KnownHosts, read_known_hosts

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"


@pytest.mark.parametrize(
    ("names", "port", "is_known"),
    [
        ("other,192.0.2.1", 22, True),
        ("192.0.2.1", 2222, False),
        ("192.0.2.?", 22, True),
        ("192.0.2.*,!192.0.2.1", 22, False),
        ("@cert-authority [192.0.2.*]:2222", 2222, True),
        ("@revoked *", 22, False),
        ("# 192.0.2.1", 22, False),
        ("|1|x", 22, False),
    ],
)
def test_entry(names: str, port: int, is_known: bool) -> None:
    keys = KnownHosts(f"{names} {KEY} comment").find_keys("192.0.2.1", port)
    assert keys == ({KEY} if is_known else set())


def test_hashed_name(tmp_path: Path) -> None:
    path = tmp_path / "known_hosts"
    path.write_text(f"[192.0.2.1]:2222 {KEY}\n")
    subprocess.run(["ssh-keygen", "-H", "-f", path], capture_output=True, check=True, timeout=60)
    known = read_known_hosts([str(tmp_path / "missing"), str(path)])
    assert [known.find_keys("192.0.2.1", port) for port in (2222, 22)] == [{KEY}, set()]


def test_only_patterns_need_openssh(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A failed lookup must not let a vouched key replace a known one."""
    monkeypatch.setenv("PATH", str(tmp_path))
    assert KnownHosts(f"other {KEY}").find_keys("h", 22) == set()
    assert KnownHosts(f"other* {KEY}").find_keys("h", 22) == {UNREADABLE_KEY}
