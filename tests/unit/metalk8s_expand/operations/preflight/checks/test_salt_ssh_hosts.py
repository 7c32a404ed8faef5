"""Hosts on which the first states of MetalK8s would fail."""

from dataclasses import replace

import pytest

from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import E, U, W, directory_with

OLD_MASTER = {"master_python": (3, 6), "compiled_files": ["_psutil.cpython-36m-x86_64.so"]}
NEW_MASTER = {"master_python": (3, 11), "compiled_files": ["_psutil.abi3.so"]}
PRE_FLIGHT = {"pre_flight": "/etc/salt/ssh-preflight.sh"}
UNREADABLE = {"profiles": {"2.0": hosts.PROFILE}}
ROCKY_10 = {"system": {"id": "rocky", "version": "10.0"}}
NOEXEC = directory_with("/var/tmp", noexec=True)
ONLY_PYTHON = {"sudo_commands": ["/usr/bin/python3"]}


@pytest.mark.parametrize(
    ("facts", "cluster", "expected"),
    [
        (ROCKY_10, {}, [("os", E)]),
        ({"system": {"id": "debian", "version": "9"}}, {}, [("os", E)]),
        ({**ROCKY_10, "minion_id": hosts.NAME}, {}, [("os", W)]),
        (ROCKY_10, UNREADABLE, [("os", U)]),
        ({"python": [3, 6, 8]}, OLD_MASTER, []),
        ({"python": [3, 9, 2]}, OLD_MASTER, [("python-incompatible", E)]),
        ({"python": [3, 9, 2], "minion_id": hosts.NAME}, OLD_MASTER, []),
        ({"python": [3, 9, 2]}, NEW_MASTER, []),
        ({}, {**OLD_MASTER, "compiled_files": None}, [("python", U)]),
        (NOEXEC, NEW_MASTER, []),
        (directory_with("/opt", noexec=True), NEW_MASTER, [("filesystem-noexec", E)]),
        (ONLY_PYTHON, {}, [("privilege-sudo-restricted", E)]),
        ({"sudo_commands": ["/bin/yum"]}, {}, []),
        ({"sudo_commands": ["ALL", "!/bin/yum"]}, {}, [("privilege-sudo-restricted", E)]),
        ({"sudo_commands": ["/bin/yum"]}, PRE_FLIGHT, [("privilege-sudo-restricted", E)]),
        ({"sudo_commands": ["/usr/bin/", "/usr/sbin/*"]}, PRE_FLIGHT, []),
    ],
)  # fmt: skip
def test_findings(facts, cluster, expected):
    host = replace(hosts.metalk8s(facts), cluster=replace(hosts.METALK8S, **cluster))

    assert [(each.code, each.severity) for each in hosts.run_checks(host)] == expected


def test_standalone_deployment_needs_no_yum():
    assert hosts.checks(hosts.host(ONLY_PYTHON)) == []
