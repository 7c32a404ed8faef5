"""Compare ``remove_node`` with ``kubectl drain`` on the same node and the same Pods."""

import json

import pytest

from tests.lab import drain_workloads as workloads
from tests.lab.drain_workloads import NODE
from tests.lab.hosts import get, lab, names, on, runner
from tests.lab.removals import is_blank, succeeded
from tests.lab.snapshots import changes
from tests.lab.standalone import expanded

pytestmark = [pytest.mark.full, changes(expanded)]

# The options with which both accept the same losses.
KUBECTL_OPTIONS = ("--ignore-daemonsets", "--delete-emptydir-data", "--force")
OPTIONS = ("accept_loss=default",)
STAYING = {"agent", "mirror"}
CAUSES = {
    "strict": "disruption-budget",
    "overlap": "overlapping-budgets",
    "held": "finalizer",
    "slow": "grace-period",
    "down": "webhook-unavailable",
    "denied": "admission-denied",
}


@pytest.fixture(autouse=True)
def _webhook_server():
    unit = "eviction-webhook"
    command = ("systemd-run", "--collect", f"--unit={unit}", "python3", "-c")
    on("bootstrap", *command, workloads.WEBHOOK_SERVER)


def kubectl_finishes(timeout_s):
    command = ("kubectl", "drain", NODE, *KUBECTL_OPTIONS, f"--timeout={timeout_s}s")
    return on("bootstrap", *command, check=False).returncode == 0


def causes(result):
    """Return the cause of each blocked Pod, by the name of its workload."""
    return {
        blocked_pod["pod"].removeprefix("default/").partition("-")[0]: blocked_pod["cause"]
        for blocked_pod in result["blocked_pods"]
    }


def test_both_block_on_the_same_pods_and_we_name_the_causes():
    objects = [*workloads.drainable(), *workloads.blocking()]
    with workloads.running(objects) as remaining:
        assert not kubectl_finishes(60)
        left_by_kubectl = remaining()

    with workloads.running(objects) as remaining:
        _, plan, _ = runner("remove_node", NODE, *OPTIONS, "drain_timeout_s=60", "dry_run=True")
        code, report, _ = runner("remove_node", NODE, *OPTIONS, "drain_timeout_s=60")
        left_by_us = remaining()

    assert left_by_us == left_by_kubectl == {*CAUSES, *STAYING}
    assert code == 7
    assert causes(report) == causes(plan) == CAUSES


def test_both_finish():
    with workloads.running(workloads.drainable()) as remaining:
        assert kubectl_finishes(120)
        assert remaining() == STAYING

    with workloads.running(workloads.drainable()) as remaining:
        _, plan, _ = runner("remove_node", NODE, *OPTIONS, "dry_run=True")
        report = succeeded("remove_node", NODE, *OPTIONS)
        assert remaining() <= STAYING

    assert plan["blocked_pods"] == []
    assert "default/tolerant" in [loss["name"] for loss in report["accepted_losses"]]
    is_blank(NODE)


@pytest.mark.parametrize("service", ["kubelet", "containerd"])
def test_broken_node_is_removed_where_kubectl_blocks(service):
    with workloads.running([workloads.workload("plain")]) as remaining:
        on(NODE, "systemctl", "stop", service)
        try:
            assert not kubectl_finishes(15)
            assert "plain" in remaining()
        finally:
            on(NODE, "systemctl", "start", "containerd", "kubelet")

    with workloads.running([workloads.workload("plain")]):
        on(NODE, "systemctl", "stop", service)
        report = succeeded("remove_node", NODE, *OPTIONS)

    assert any("default/plain-" in note for note in report["notes"]), report["notes"]
    assert on(NODE, "pgrep", "--full", "^sleep 3600", check=False).stdout == ""
    is_blank(NODE)


def test_reinstalled_host_is_left_alone_by_the_suggested_command():
    lab("reset", NODE)
    key = "/etc/ssh/ssh_host_ed25519_key"
    replace_key = f"cp -a {key} {key}.pub /root; rm {key}; ssh-keygen -qt ed25519 -N '' -f {key}"
    on(NODE, "sh", "-ec", f"{replace_key}; systemctl try-restart ssh")
    try:
        code, plan, _ = runner("remove_node", NODE, "dry_run=True")
        assert (code, plan["refusal_codes"]) == (4, ["host-is-missing"]), json.dumps(plan)

        preview = on("bootstrap", "sh", "-c", plan["next_command"]).stdout
        on("bootstrap", "sh", "-c", preview.partition("To apply it:")[2])

        assert NODE not in names(get("nodes"))
        assert on(NODE, "test", "-e", "/etc/metalk8s", check=False).returncode != 0
    finally:
        on(NODE, "sh", "-ec", "mv /root/ssh_host_* /etc/ssh; systemctl try-restart ssh")
