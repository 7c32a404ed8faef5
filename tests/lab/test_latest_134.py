"""Add and remove a node on the Salt of the latest MetalK8s 134. Other tests have that of 134.0.0."""

from __future__ import annotations

from tests.lab.clusters import runs_on
from tests.lab.hosts import get, inside, is_true, names, run_successfully
from tests.lab.imitation import Imitation, assert_host_is_reset, installed
from tests.lab.snapshots import changes
from tests.salt_versions import read_tested_versions

*_, SALT, _ = read_tested_versions()
SETTINGS = {"LAB_TREE": "134", "LAB_INSTALL": "synced", "SALT_VERSION": SALT}

pytestmark = runs_on(Imitation(f"134-salt-{SALT}", 4, SETTINGS))


@changes(installed)
def test_worker_is_added_and_removed() -> None:
    report = run_successfully("expand", "worker-1")

    assert is_true(get("node", "worker-1"), "Ready")
    assert report["versions"]["salt"] == SALT
    assert SALT in inside("salt", "worker-1", "test.version").stdout

    run_successfully("remove_node", "worker-1")

    assert names(get("nodes")) == ["bootstrap"]
    assert_host_is_reset("worker-1")
