"""Test the script that reads a host's logs, using fake log files and systemd commands."""

from __future__ import annotations

import os
import shutil
import sys
import threading
from pathlib import Path
from typing import Any

import hypothesis
import mock
import pytest
from hypothesis import strategies as st

from metalk8s_expand.platform.remote import read_logs, reset_host
from tests.old_python import python_3_6
from tests.timing import HANG_S, does_not_hang
from tests.unit.metalk8s_expand.platform.remote.failed_host import RECORDED, FailedHost

HASH = "0123456789abcdef0123456789abcdef"


def list_interpreters() -> list[str]:
    """Return the current Python and, if it is installed, the oldest one that a host may have."""
    oldest = python_3_6()
    return [sys.executable, *([str(oldest)] if oldest else [])]


def build_request(directory: Path, **overrides: Any) -> dict[str, Any]:
    sources = {
        read_logs.MINION_LOG: str(directory / "minion"),
        read_logs.POD_LOGS: str(directory / "pods"),
    }
    return {**read_logs.DEFAULT_REQUEST, "node": "cp-1", "sources": sources, **overrides}


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")


@pytest.fixture
def host(tmp_path: Path) -> FailedHost:
    return FailedHost(tmp_path)


@pytest.mark.parametrize("python", list_interpreters())
def test_failed_unit_names_command_and_drop_in(python: str, host: FailedHost) -> None:
    minion, kubelet, containerd, pods = host.read_logs(python)
    assert kubelet["state"] == [
        "kubelet is not running: activating (auto-restart), result: exit-code, restarts: 6",
        "ExecStartPre=/usr/bin/test -e /srv/site/ready: exited, status 1",
        "local drop-in: /etc/systemd/system/kubelet.service.d/99-site.conf",
    ]
    assert (minion["state"], containerd["state"], pods["part"]) == ([], [], "static Pods")


def test_failure_is_detected_while_the_unit_restarts(host: FailedHost) -> None:
    shutil.copy(RECORDED / "kubelet.starting", host.directory)
    assert "ExecStartPre=/usr/bin/test" in host.read_log("kubelet")["state"][1]
    assert (host.directory / "kubelet.once").exists()


def test_drop_ins_of_distribution_and_deployment_are_not_listed(host: FailedHost) -> None:
    drop_ins = "/etc/systemd/system/kubelet.service.d"
    host.replace(
        "kubelet.show",
        f"DropInPaths={drop_ins}",
        f"DropInPaths=/usr/lib/systemd/system/service.d/10-timeout-abort.conf {drop_ins}/09-standalone.conf {drop_ins}/10-metalk8s.conf {drop_ins}",
    )
    assert host.read_log("kubelet")["state"][2:] == [f"local drop-in: {drop_ins}/99-site.conf"]


def test_deployment_writes_the_drop_ins_that_a_reset_deletes() -> None:
    written = {Path(path).name for path in reset_host.PATHS if ".service.d/" in path}
    assert written == set(read_logs.DEPLOYMENT_DROP_INS)


def test_restart_loop_appears_once(host: FailedHost) -> None:
    kubelet = host.read_log("kubelet")
    journal = (host.directory / "kubelet.journal").read_text(encoding="utf-8").splitlines()
    # The first five lines end with "Stopped", so they are not part of the cycle.
    assert len(kubelet["lines"]) == 10
    assert kubelet["lines"][-5:] == journal[-5:]
    assert min(kubelet["times"][-5:]) > 10
    assert sum(kubelet["times"]) == len(journal)


def test_informational_lines_are_dropped_if_another_unit_has_failed(host: FailedHost) -> None:
    minion, _, containerd, _ = host.read_logs()
    assert containerd["lines"] == [
        "2026-12-23T01:37:03+00:00 cp-2 systemd[1]: Starting containerd.service - containerd, the container runtime..."
    ]
    assert containerd["left_out"] == 76
    assert not [line for line in minion["lines"] if "[INFO " in line or line == "New file"]
    assert "Job for kubelet.service failed because the control process exited with error code." in minion["lines"]  # fmt: skip


WARNING = (
    '2026-12-23T01:40:28+00:00 cp-2 containerd[2031]: time="2026-12-23T01:40:28.099727974Z" level=warning'
    ' msg="cleaning up after shim disconnected" id=d60b namespace=k8s.io'
)


def test_start_of_containerd_hides_no_warning(host: FailedHost) -> None:
    """All units are running, and containerd's startup messages follow the warning."""
    shutil.copy(host.directory / "containerd.show", host.directory / "kubelet.show")
    start = (host.directory / "containerd.journal").read_text(encoding="utf-8")
    assert len(host.read_log("containerd")["lines"]) == read_logs.DEFAULT_REQUEST["lines"]
    host.write("containerd.journal", f"{WARNING}\n{start}")
    containerd = host.read_log("containerd")
    assert (containerd["lines"][0], len(containerd["lines"])) == (WARNING, 2)
    assert "[INFO " in host.read_log("minion")["lines"][0]


def test_host_without_systemd_still_returns_logs(host: FailedHost) -> None:
    host.write(
        "bin/systemctl", "#!/bin/sh\necho 'System has not been booted with systemd' >&2; exit 1\n"
    )
    minion, kubelet, containerd, _ = host.read_logs(lines=1000)
    assert [minion["state"], kubelet["state"], containerd["state"]] == [[], [], []]
    assert "[INFO " in minion["lines"][0]
    assert len(containerd["lines"]) == 77
    assert kubelet["lines"]


def test_private_key_is_not_folded(host: FailedHost) -> None:
    """The receiver needs every line of the key in order to redact it."""
    key = ["-----BEGIN RSA PRIVATE KEY-----", "A" * 64, "A" * 64, "-----END RSA PRIVATE KEY-----"]
    host.append("minion.log", *key)
    minion = host.read_log("minion", lines=4)
    assert (minion["lines"], minion["times"]) == (["private key [left out]"], [1] * 4)


def test_last_lines_are_kept(host: FailedHost) -> None:
    host.write("minion.log", "one\ntwo\n")
    minion = host.read_log("minion", lines=1)
    assert (minion["lines"], minion["cut"], minion["problem"]) == (["two"], True, None)


def test_newest_log_of_each_container_of_static_pods(tmp_path: Path) -> None:
    pods = tmp_path / "pods"
    write(pods / f"kube-system_etcd-cp-1_{HASH}" / "etcd" / "9.log", "old\n")
    write(pods / f"kube-system_etcd-cp-1_{HASH}" / "etcd" / "10.log", "new\n")
    write(pods / f"kube-system_etcd-cp-2_{HASH}" / "etcd" / "0.log", "other node\n")
    write(
        pods / "default_web-cp-1_1b4e28ba-2fa1-11d2-883f-0016d3cca427" / "web" / "0.log", "user\n"
    )
    [part] = read_logs.read_static_pod_logs(build_request(tmp_path))
    assert (part["part"], part["lines"]) == ("etcd-cp-1/etcd", ["new"])


def test_only_end_of_large_file_is_read(host: FailedHost) -> None:
    letters = "abcdefghij"
    names = ("".join(letters[int(digit)] for digit in f"{n:05}") for n in range(100000))
    host.write("minion.log", "".join(f"line {name}\n" for name in names))
    part = host.read_log("minion", bytes=100)
    assert part["lines"][-1] == "line jjjjj"
    assert 80 < sum(map(len, part["lines"])) <= 100
    assert all(line.startswith("line ") for line in part["lines"])
    assert part["cut"]


@pytest.mark.parametrize(("text", "problem"), [(None, "No such file or directory"), ("", "the file is empty")])  # fmt: skip
def test_file_without_lines_has_problem(tmp_path: Path, text: str | None, problem: str) -> None:
    if text is not None:
        write(tmp_path / "minion", text)
    [part] = read_logs.read_minion_log(build_request(tmp_path))
    assert (part["lines"], part["problem"]) == ([], problem)


def install_journalctl(directory: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    write(directory / "bin" / "journalctl", f"#!/bin/sh\n{script}\n")
    (directory / "bin" / "journalctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{directory / 'bin'}:{os.environ['PATH']}")


@pytest.mark.parametrize(
    ("script", "lines", "problem"),
    [
        ('echo "-- Journal begins"; echo "x kubelet: up"', ["x kubelet: up"], None),
        ('echo "-- No entries --"', [], "the journal has no entries for this unit"),
        ("echo refused >&2; exit 1", [], "refused"),
    ],
)
def test_journal_of_unit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, lines: list[str], problem: str
) -> None:
    install_journalctl(tmp_path, monkeypatch, script)
    [part] = read_logs.read_journal("kubelet", build_request(tmp_path))
    assert (part["lines"], part["problem"]) == (lines, problem)


def test_missing_journalctl_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    [part] = read_logs.read_journal("kubelet", build_request(tmp_path))
    assert part["problem"] == "this host has no journalctl"


def test_hung_log_does_not_delay_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path / "minion", "up\n")
    install_journalctl(tmp_path, monkeypatch, f"exec sleep {HANG_S}")
    released = threading.Event()
    with mock.patch.object(read_logs, "read_static_pod_logs", lambda _: released.wait(HANG_S)):
        with does_not_hang():
            parts = read_logs.collect_logs(build_request(tmp_path, seconds=2))
        released.set()
        assert [part["part"] for part in parts] == [
            "minion",
            "kubelet",
            "containerd",
            "static Pods",
        ]
        assert parts[0]["lines"] == ["up"]
        assert parts[1]["problem"] in ("journalctl timed out", "reading it timed out")
        assert parts[3]["problem"] == "reading it timed out"


@hypothesis.given(st.lists(st.sampled_from(["a 1", "a 2", "b", "c"]), max_size=40))
def test_every_line_is_counted_once(rows: list[str]) -> None:
    pairs = read_logs.fold_repeats(rows)
    assert sum(times for _, times in pairs) == len(rows)
    assert {row[0] for row, _ in pairs} == {row[0] for row in rows}
    rest = iter(rows)
    assert all(row in rest for row, _ in pairs), "the order of the log is preserved"


@hypothesis.given(st.binary(max_size=80), st.integers(1, 9), st.booleans())
def test_tail_consists_of_whole_lines(data: bytes, lines: int, starts_midway: bool) -> None:
    """If the data starts midway through the log, its incomplete first line is dropped."""
    kept, truncated = read_logs.tail_bytes(data, lines, starts_midway)
    rows = data.decode("utf-8", "replace").removesuffix("\n").split("\n")
    assert len(kept) <= lines
    assert kept == (rows[len(rows) - len(kept) :] if data else [])
    assert truncated or len(kept) == (len(rows) if data else 0)
