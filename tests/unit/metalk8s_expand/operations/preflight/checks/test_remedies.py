"""A remedy follows the cause, and its command does what it promises."""

from __future__ import annotations

from pathlib import Path

import pytest

from metalk8s_expand.operations.preflight.checks.context import CheckContext
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import (
    FAULTS,
    KUBELET,
    NAME,
    directory_with,
    host,
    metalk8s,
    other,
    run_checks,
)

RHEL_8 = {"system": {"id": "rhel", "version": "8.10"}}


def find_remedy(*hosts: CheckContext) -> str:
    [finding] = [finding for finding in run_checks(*hosts) if finding.node == NAME]
    return finding.hint.text


def write(root: Path, name: str, text: str) -> Path:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_findings_list_their_commands() -> None:
    findings = [finding for *_, faulty in FAULTS for finding in run_checks(faulty)]
    with_command = [finding.as_dict() for finding in findings if ": " in str(finding.hint)]
    assert len(with_command) > 20
    assert [data["code"] for data in with_command if not data["commands"]] == []


@pytest.mark.parametrize(
    ("faulty", "words"),
    [
        (host({"swap": True, "swap_at_boot": True}), "swapoff --all && sed "),
        (host({"swap": True}), "swapoff --all && systemctl mask swap.target"),
        (host({"packages": ["docker.io", "kubelet"]}), ": apt-get purge docker.io kubelet"),
        (metalk8s({"packages": ["docker-ce"]}), ": dnf remove docker-ce"),
        (host({"python": [3, 6, 8], **RHEL_8}), "dnf install python39"),
        (host({"python": [3, 8, 0]}), "run Python 3.9 or newer"),
        (host({"time": 900.0, **RHEL_8}), "restart chronyd"),
        (host({"time": 900.0}), "timedatectl set-ntp true"),
        (host({"route": "no route to the network"}), ": ip route add 10.96.0.0/12 dev host0"),
        (host({"ports": [6443, 10250]}), "'sport = :6443 or sport = :10250'"),
        (host(directory_with(KUBELET, mount="/k", free_mb=4000)), "free 1000 MB in /k"),
        (host(directory_with(KUBELET, mount="/k", free_inodes=7)), "in /k to free inodes"),
        (host(directory_with(KUBELET, free_inodes=7)), "in / to free inodes"),
        (host({"connections|10.200.0.10:4505": "no answer"}), "allow TCP 4505 and 4506"),
        (host({"connections|10.200.0.10:8080": "connection refused"}), "10.200.0.10:8080 is running"),
        (host({"connections|10.200.0.10:6443": "no route to the network"}), "add a route to 10.200.0.10"),
        (host({"leftovers": ["/var/lib/kubelet/pods"]}), "reboot it to unmount all volumes, and only then"),
    ],
)  # fmt: skip
def test_remedy_follows_the_cause(faulty: CheckContext, words: str) -> None:
    assert words in find_remedy(faulty)


def test_master_is_suspected_if_the_new_hosts_agree_on_the_time() -> None:
    ahead = {"time": 1100.0}
    remedy = find_remedy(host(ahead, others={"cp-2": other(12, ahead)}))
    assert "check the bootstrap node's clock first" in remedy
