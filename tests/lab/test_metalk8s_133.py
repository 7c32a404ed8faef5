"""Install the archive for Salt 3002 on an imitation of MetalK8s 133, and add and remove nodes.

The master and the minions of this separate lab run Salt 3002.9 on Python 3.6. The tests run in
order, and each continues where the one before it has ended.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator

import pytest

from bundle import build_3002
from tests.lab.archive import install, put
from tests.lab.hosts import ENVIRONMENT, get, inside, is_true, lab, names, on
from tests.lab.imitation import members, run_successfully

SETTINGS = {
    "METALK8S_LAB_NAME": "metalk8s-133",
    "LAB_TREE": "133",
    "SALT_VERSION": "3002.9",
    "LAB_INSTALL": "synced",
}
# The first of the lab's hosts that is not declared for the control plane.
WORKER = "infra-1"

pytestmark = pytest.mark.full


@pytest.fixture(scope="module", autouse=True)
def _old_lab() -> Iterator[None]:
    """Create a bootstrap node without the extension and three blank hosts, and destroy them."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in SETTINGS.items():
            patch.setitem(ENVIRONMENT, name, value)
        as_it_is = os.environ.get("LAB_AS_IT_IS")
        if not as_it_is:
            lab("destroy")
            lab("up", "--nodes", "3", timeout=3600)
        yield
        if not (as_it_is or os.environ.get("KEEP_LAB")):
            lab("destroy")


def assert_minion_is_old(name: str) -> None:
    """Check that a minion runs Salt 3002.9 on Python 3.6, and has loaded every module."""
    output = inside("salt", "--out=json", name, "grains.item", "saltversion", "pythonversion")
    grains = json.loads(output.stdout)[name]
    assert (grains["saltversion"], grains["pythonversion"][:2]) == ("3002.9", [3, 6])
    log = on(name, "cat", "/var/log/salt/minion").stdout
    assert "Failed to import" not in log


def test_master_runs_salt_3002_without_the_extension() -> None:
    report = " ".join(inside("salt-run", "--versions-report").stdout.split())
    assert "Salt: 3002.9" in report
    assert "Python: 3.6.15" in report
    result = inside("salt-run", "metalk8s_expand.status", check=False)
    assert "is not available" in result.stdout + result.stderr


def test_install_ends_with_status_of_declared_nodes(tmp_path) -> None:
    put(build_3002.build(tmp_path))

    status = install().partition("$ salt-run metalk8s_expand.status\n")[2]

    assert WORKER in status
    assert_minion_is_old("bootstrap")


def test_worker_is_added() -> None:
    report = run_successfully("add_node", WORKER, "probe=True")

    assert "Install python36" in json.dumps(report)
    node = get("node", WORKER)
    assert is_true(node, "Ready")
    assert not node["spec"].get("unschedulable")
    assert node["metadata"]["labels"]["metalk8s.scality.com/version"] == "133.0.0"
    assert "metalk8s.scality.com/version-applied" not in node["metadata"]["annotations"]
    assert on(WORKER, "python3", "--version").stdout == "Python 3.6.15\n"
    assert_minion_is_old(WORKER)


def test_added_worker_is_healthy_and_not_deployed_again() -> None:
    run_successfully("health", f"nodes={WORKER}")

    assert run_successfully("add_node", WORKER)["unchanged"] is True


def test_logs_are_read_through_the_minion() -> None:
    logs = run_successfully("logs", WORKER, "lines=5")

    assert logs["over"] == "salt"
    [kubelet] = [part for part in logs["parts"] if part["part"] == "kubelet"]
    assert kubelet["lines"]


def test_worker_is_removed() -> None:
    run_successfully("remove_node", WORKER)

    assert names(get("nodes")) == ["bootstrap"]
    assert WORKER not in inside("salt-key", "--list=all").stdout
    assert on(WORKER, "systemctl", "is-active", "kubelet", "salt-minion", check=False).returncode


def test_control_plane_node_is_added_and_removed() -> None:
    run_successfully("add_node", "cp-1")

    assert is_true(get("node", "cp-1"), "Ready")
    voters = [member["name"] for member in members() if not member.get("isLearner")]
    assert sorted(voters) == ["bootstrap", "cp-1"]

    run_successfully("remove_node", "cp-1")

    assert names(get("nodes")) == ["bootstrap"]
    assert [member["name"] for member in members()] == ["bootstrap"]
