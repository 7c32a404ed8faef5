"""An unready or stalled Salt master delays a run on MetalK8s, and so do unready repositories."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab import master_faults
from tests.lab.clusters import runs_on
from tests.lab.hosts import kubectl, lab, on, run_successfully, until
from tests.lab.imitation import BOTH_VERSIONS, installed
from tests.lab.preparation import assert_host_only_waits
from tests.lab.snapshots import changes, keeps

pytestmark = [pytest.mark.full, runs_on(*BOTH_VERSIONS)]


def is_waiting_for_pod(app="salt-master"):
    journal = ("configmap", "metalk8s-expand-run", "--namespace=kube-system", "--ignore-not-found")
    return f"{app} Pod is not Ready" in kubectl("get", *journal, "--output=json")


def has_path(name, pattern):
    return on(name, "sh", "-c", f"ls -d {pattern}", check=False).returncode == 0


@keeps(installed)
def test_preparation_survives_an_unready_and_then_stalled_master():
    name = "cp-2"
    synced = "/var/cache/salt/minion/extmods/states"
    ping = ("sh", "-c", "sleep 10; timeout 10 salt bootstrap test.ping")
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(run_successfully, "prepare", name)
        until("salt-ssh", lambda: run.done() or has_path(name, "/opt/metalk8s*"))
        with master_faults.unready_master():
            until("the run to wait", lambda: run.done() or is_waiting_for_pod(), pause=3)
        until("the minion's first job", lambda: run.done() or has_path(name, synced))
        master_faults.stall_workers(80)
        was_stalled = on("bootstrap", *ping, check=False).returncode and not run.done()

    assert run.result()["prepared"] == [name]
    assert was_stalled
    assert_host_only_waits(name)
    run_successfully("remove_node", name)
    # A removal leaves the packages, but the next tests need a blank host.
    lab("reset", name)


@changes(installed)
def test_preparation_survives_unready_repositories():
    """They become unready after the run has checked them, so the minion's states do not render."""
    name = "cp-2"
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(run_successfully, "prepare", name)
        until("salt-ssh", lambda: run.done() or has_path(name, "/opt/metalk8s*"))
        with master_faults.unready_repositories():
            until("the wait", lambda: run.done() or is_waiting_for_pod("repositories"), pause=3)
            has_waited = not run.done()

    assert run.result()["prepared"] == [name]
    assert has_waited
