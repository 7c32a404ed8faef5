"""Repair a deployed node: a lost minion key, a dead minion, a host that was reset."""

from __future__ import annotations

import json
from ipaddress import ip_address, ip_network
from typing import Any

import pytest

from tests.lab.hosts import get, is_true, kubectl, lab, on, runner, until
from tests.lab.snapshots import changes, keeps
from tests.lab.standalone import expanded, two_workers

pytestmark = changes(expanded)

NODE = "worker-1"


def planned() -> list[tuple[str, str]]:
    """Return the steps of the node with their reasons, as ``plan`` shows them."""
    code, plan, process = runner("plan", NODE)
    assert code == 0, json.dumps(plan, indent=1)[-3000:] + process.stderr[-2000:]
    return [
        (step["name"], step["reason"])
        for node_plan in plan["workers"]
        for step in node_plan["steps"]
    ]


def added() -> list[str]:
    """Run ``add_node``, which must succeed, and return the steps that it completed."""
    code, report, process = runner("add_node", NODE)
    assert code == 0, json.dumps(report, indent=1)[-4000:] + process.stderr[-2000:]
    return steps_of(report)


def steps_of(report: dict[str, Any]) -> list[str]:
    return [
        step["name"]
        for node in report.get("nodes") or ()
        for step in node["steps"]
        if step["ok"] and ":" not in step["name"]
    ]


def answers() -> bool:
    """Return whether the minion responds to the master."""
    process = on("bootstrap", "salt", "--out=json", "--static", NODE, "test.ping", check=False)
    return process.returncode == 0 and json.loads(process.stdout or "{}").get(NODE) is True


def delete_key() -> None:
    on("bootstrap", "salt-key", "--yes", f"--delete={NODE}")


def stop_minion() -> None:
    on(NODE, "systemctl", "stop", "salt-minion")


@keeps(expanded)
def test_node_is_deployed() -> None:
    added()
    assert planned() == []


@pytest.mark.parametrize(
    ("break_it", "reason"),
    [
        (delete_key, "the master has no accepted key of its minion"),
        pytest.param(stop_minion, "its minion does not answer the master", marks=pytest.mark.full),
    ],
)
@keeps(two_workers)
def test_minion_is_reconnected_without_a_deployment(break_it: Any, reason: str) -> None:
    break_it()
    assert planned() == [("reconnect", reason), ("verify", "every change is verified")]
    code, result, _ = runner("health", NODE)
    assert code == 8
    assert reason in result["error"]["text"]
    assert f"salt-run metalk8s_expand.expand {NODE}" in result["error"]["text"]
    assert added() == ["reconnect", "verify"]
    assert answers()
    assert planned() == []
    assert added() == []


def probed() -> tuple[int, dict[str, Any]]:
    """Run the probe, whose Pod needs a sandbox with an address on the node."""
    code, report, _ = runner("expand", NODE, "probe=True")
    return code, report


@pytest.mark.full
def test_deleted_node_gets_the_pod_network_of_its_new_node() -> None:
    """The kubelet, flannel and the bridge of the Pods outlive the Node.

    A controller manager that has just started assigns the same podCIDR again, and then the next.
    """
    assert probed()[0] == 0
    for _ in range(2):
        before = get("node", NODE)["spec"]["podCIDR"]
        kubectl("delete", "node", NODE)
        code, report = probed()
        assert code == 0, json.dumps(report["nodes"], indent=1)[-4000:]
        network = ip_network(get("node", NODE)["spec"]["podCIDR"])
        output = on(NODE, "ip", "-json", "-4", "address", "show", "dev", "cni0").stdout
        addresses = [ip_address(entry["local"]) for entry in json.loads(output)[0]["addr_info"]]
        print(f"\nthe network was {before} and is {network}; the bridge has {addresses}")
        assert addresses
        assert all(address in network for address in addresses)


@pytest.mark.full
def test_probe_fails_on_its_node_with_the_reason_of_the_sandbox() -> None:
    # The first Pod creates the bridge.
    assert probed()[0] == 0
    on(NODE, "sh", "-ec", "ip address flush dev cni0; ip address add 192.0.2.1/24 dev cni0")
    try:
        code, report = probed()
    finally:
        on(NODE, "ip", "link", "delete", "cni0")
    [failed] = report["nodes"]
    assert (code, failed["name"], failed["ok"]) == (8, NODE, False)
    assert '"cni0" already has an IP address' in failed["error"]["text"], failed["error"]["text"]
    assert probed()[0] == 0


@pytest.mark.full
def test_reset_host_that_still_shows_ready_is_deployed_again() -> None:
    """A run succeeds only if it has deployed the host, whatever the Node shows."""
    lab("reset", NODE)
    delete_key()
    code, report, _ = runner("add_node", NODE)
    assert (code == 0) == ("deploy" in steps_of(report)), json.dumps(report, indent=1)[-4000:]
    if code:
        until("the Node not to be Ready", lambda: not is_true(get("node", NODE), "Ready"), 180)
        assert "deploy" in added()
    assert answers()
    assert is_true(get("node", NODE), "Ready")
    assert planned() == []
