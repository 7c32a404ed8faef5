"""Assertions shared by the tests of ``prepare``."""

from __future__ import annotations

import json

from tests.lab.hosts import get, names, on, runner
from tests.lab.members import voters
from tests.lab.removals import succeeded

# This prints nothing on a host that is prepared, but is not a node.
PRINT_PROBLEMS = """
systemctl is-active kubelet | grep -x -e active -e activating
systemctl is-enabled kubelet 2>/dev/null | grep -x enabled
systemctl is-active salt-minion | grep -x -e active -e activating
systemctl is-enabled salt-minion | grep -x enabled
find /etc/kubernetes /var/lib/etcd /var/lib/metalk8s/backups -type f 2>/dev/null
ctr --namespace k8s.io images list --quiet | grep -q kube-proxy || echo the images are missing
"""


def assert_host_only_waits(name: str) -> None:
    """Check that a host has its images, but no running service and no file of the cluster."""
    problems = on(name, "sh", "-c", PRINT_PROBLEMS).stdout
    assert not problems, f"{name}: {problems}"
    assert f'"{name}"' not in on("bootstrap", "salt-key", "--out=json").stdout


def prepare_and_check(*hosts: str) -> dict:
    """Prepare blank hosts, check that the cluster has not changed, and return the report."""
    selection = ",".join(hosts)
    before = names(get("nodes")), voters()

    report = succeeded("prepare", selection)

    assert sorted(report["prepared"]) == sorted(hosts), report
    assert (names(get("nodes")), voters()) == before
    for name in hosts:
        assert_host_only_waits(name)
        pillar = on("bootstrap", "salt-run", "--out=json", "pillar.show_pillar", name).stdout
        assert not json.loads(pillar).get("metalk8s", {}).get("secrets")
    plan = runner("plan", selection)[1]
    is_prepared = {
        node["node"]: node["prepared"] for node in plan["control_plane"] + plan["workers"]
    }
    assert is_prepared == dict.fromkeys(hosts, True), plan
    return report
