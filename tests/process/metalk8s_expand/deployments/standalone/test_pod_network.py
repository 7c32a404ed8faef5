"""Test which Pod network the minion of a joining node removes, with fake programs of the host."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.deployments.standalone.host import kubelet
from metalk8s_expand.platform.errors import DeadlineError
from metalk8s_expand.platform.remote.reset.host import ENVIRONMENT
from tests.fakes.clock import FakeClock

NETWORK, EARLIER, OWN = "10.233.0.0/16", "10.233.3.0/24", "10.233.5.0/24"
SUBNET_FILE = "/run/flannel/subnet.env"
Ensure = Callable[..., dict[str, Any]]


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a fake root directory, with the bridge of an earlier network."""
    for path in ("sys/class/net/cni0", "proc/self", "run/flannel", "programs"):
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").touch()
    (tmp_path / "run/flannel/subnet.env").write_text("FLANNEL_SUBNET=10.233.3.1/24\n")
    monkeypatch.setitem(ENVIRONMENT, "PATH", f"{tmp_path}/programs:/usr/bin:/bin")
    program(tmp_path, "systemctl", "echo ActiveState=inactive")
    program(
        tmp_path,
        "ip",
        'case "$*" in *"address show dev cni0"*) echo "4: cni0 inet 10.233.3.1/24";; esac',
    )
    return tmp_path


def program(place: Path, name: str, script: str) -> None:
    path = place / "programs" / name
    path.write_text(f'#!/bin/sh\necho "$*" >>{place}/{name}.called\n{script}\n')
    path.chmod(0o755)


def ensured(
    place: Path, cidr: str | None = OWN, test: bool = False, is_annotated: bool = True
) -> dict[str, Any]:
    annotations = {"flannel.alpha.coreos.com/backend-type": "host-gw"} if is_annotated else {}
    node = {"metadata": {"annotations": annotations}, "spec": {"podCIDR": cidr}}
    return kubelet.remove_stale_pod_network(
        "w-1", NETWORK, FakeClock(), test, read=lambda _: node, root=str(place)
    )


def calls(place: Path) -> list[str]:
    called = place / "ip.called"
    lines = called.read_text().splitlines() if called.exists() else []
    return [line for line in lines if "show" not in line]


def test_host_without_kubelet_keeps_no_pod_network(place: Path) -> None:
    """The Node's podCIDR is not requested, because the API may not be reachable yet."""
    assert ensured(place, None, test=True) == {"would remove": ["cni0"]}
    assert calls(place) == []
    assert ensured(place, None) == {"removed": ["removed the interface cni0"]}
    assert calls(place) == ["link delete cni0"]


@pytest.mark.parametrize(
    ("cidr", "is_annotated", "has_bridge", "stale"),
    [
        pytest.param(EARLIER, True, True, [], id="healthy"),
        pytest.param(EARLIER, True, False, [], id="healthy-without-pods"),
        pytest.param(EARLIER, False, True, [SUBNET_FILE], id="same-cidr"),
        pytest.param(OWN, False, True, ["cni0", SUBNET_FILE], id="other-cidr"),
        pytest.param(OWN, False, False, [SUBNET_FILE], id="other-cidr-without-pods"),
        pytest.param(OWN, True, True, ["cni0", SUBNET_FILE], id="copied-annotations"),
    ],
)
def test_running_node_has_the_network_of_its_node(
    place: Path, cidr: str, is_annotated: bool, has_bridge: bool, stale: list[str]
) -> None:
    """The Node was deleted and registered again. A healthy node is left alone."""
    program(place, "systemctl", "echo ActiveState=active")
    if not has_bridge:
        (place / "sys/class/net/cni0").rmdir()
    preview = ensured(place, cidr, test=True, is_annotated=is_annotated)
    assert preview == ({"would remove": stale} if stale else {})
    assert bool(ensured(place, cidr, is_annotated=is_annotated)) is bool(stale)
    assert calls(place) == (["link delete cni0"] if "cni0" in stale else [])
    assert os.path.exists(f"{place}{SUBNET_FILE}") is (SUBNET_FILE not in stale)


def test_node_without_network_is_an_error(place: Path) -> None:
    program(place, "systemctl", "echo ActiveState=active")
    with pytest.raises(DeadlineError, match="w-1 has no podCIDR"):
        ensured(place, None)
    assert calls(place) == []
