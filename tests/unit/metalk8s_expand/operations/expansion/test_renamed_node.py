"""A new name for the host or the address of an existing Node: renamed, reinstalled or cloned."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from tests.fakes.clock import FakeClock
from tests.fakes.expansion import FakeSite
from tests.fakes.runner import node
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

pytestmark = pytest.mark.usefixtures("rendered_pillars")

ADDRESS, OTHER_ADDRESS = "192.0.2.3", "192.0.2.9"
REMOVE, FORCE = "salt-run metalk8s_expand.remove_node w-1", "remove_node w-1 force=True"
# What a host reports in addition once it is node w-1.
INSTALLED: dict[str, Any] = {
    "hostname": "w-1",
    "minion_id": "w-1",
    "leftovers": ["/etc/kubernetes/kubelet.conf", "/var/lib/kubelet/pki"],
    "services": {"kubelet": {"active": True, "enabled": True}},
    "ports": [22, 10250],
}


def declaration(address: str = ADDRESS, **more: Any) -> dict[str, Any]:
    nodes = {"new": {"profile": "worker", "address": address}}
    return {"defaults": {"version": "2.0"}, "nodes": nodes, **more}


def host_facts(address: str = ADDRESS, **changes: Any) -> dict[str, Any]:
    """Return the facts of a blank host with the machine ID and the UUID of w-1."""
    interfaces = {"host0": {"mac": hosts.MAC, "addresses": [address]}}
    identity = {"hostname": "new", "addresses": [address], "interfaces": interfaces}
    return hosts.facts({**identity, **changes})


@pytest.fixture
def site(tmp_path: Path, clock: FakeClock, patches: ExitStack) -> FakeSite:
    """Return a site with the Ready Node w-1, whose address is declared for the node ``new``."""
    fake_site = FakeSite(tmp_path, clock, patches, declaration())
    old = node("w-1")
    old["status"]["addresses"] = [{"type": "InternalIP", "address": ADDRESS}]
    old["status"]["nodeInfo"].update(machineID=hosts.FACTS["machine_id"], systemUUID=hosts.UUID)
    fake_site.kube.put(NODES_PATH, old)
    return fake_site


def stop_kubelet(site: FakeSite) -> None:
    site.kube.nodes_by_name["w-1"]["status"]["conditions"] = []


def run_preflight(site: FakeSite) -> list[dict[str, str]]:
    """Return the errors of the preflight, without those of the fake clock."""
    findings = site.runner.preflight()["findings"]
    return [item for item in findings if item["severity"] == "error" and item["check"] != "clock"]


def plan_refusal(site: FakeSite, nodes: str | None = None) -> str:
    plan = site.runner.plan(nodes)
    [worker] = plan["workers"]
    assert (plan["retcode"], worker["steps"]) == (5, [])
    return str(worker["refused"])


@pytest.mark.parametrize("kubelet_stopped", [False, True])
@pytest.mark.parametrize(
    "changes", [{}, {"minion_id": None}, {"machine_id": "f" * 32}, {"hostname": "new"}]
)
def test_renamed_node_has_one_finding(site: FakeSite, changes: Any, kubelet_stopped: bool) -> None:
    site.facts["new"] = host_facts(**{**INSTALLED, **changes})
    if kubelet_stopped:
        stop_kubelet(site)

    [finding] = site.runner.preflight()["findings"]

    assert (finding["check"], finding["severity"]) == ("stale-node", "error")
    for advice in (finding["remedy"], plan_refusal(site)):
        assert REMOVE in advice
        assert FORCE not in advice


@pytest.mark.parametrize("nodes", [None, "new"])
def test_plan_needs_no_host_for_a_ready_node(site: FakeSite, nodes: str | None) -> None:
    assert REMOVE in plan_refusal(site, nodes)
    with pytest.raises(ConflictError):
        site.runner.expand(nodes)
    assert list(site.kube.nodes_by_name) == ["w-1"]


def test_registering_the_new_name_does_not_hide_the_conflict(site: FakeSite) -> None:
    site.runner.register("new")
    assert REMOVE in plan_refusal(site)


def test_skipped_checks_do_not_hide_a_renamed_node(site: FakeSite) -> None:
    site.declare(declaration(preflight={"skip": ["address", "stale-node"]}))
    site.facts["new"] = host_facts(**INSTALLED)

    [finding] = site.runner.plan(preflight=True)["preflight"]["findings"]

    assert REMOVE in finding["remedy"]


def test_renamed_node_that_has_moved_is_recognized_by_its_hardware(site: FakeSite) -> None:
    site.declare(declaration(OTHER_ADDRESS))
    site.facts["new"] = host_facts(OTHER_ADDRESS, **INSTALLED)
    stop_kubelet(site)

    [finding] = run_preflight(site)

    assert finding["check"] == "stale-node"
    assert "declare this host as w-1 again" in str(finding), "remove_node needs its new address"


@pytest.mark.parametrize(("uuid", "kubelet_stopped"), [(hosts.UUID, False), ("other", True)])
def test_clone_keeps_its_findings(site: FakeSite, uuid: str, kubelet_stopped: bool) -> None:
    site.declare(declaration(OTHER_ADDRESS))
    site.facts["new"] = host_facts(OTHER_ADDRESS, product_uuid=uuid, **INSTALLED)
    if kubelet_stopped:
        stop_kubelet(site)

    findings = run_preflight(site)

    assert {"machine-id", "leftovers"} <= {finding["check"] for finding in findings}
    assert not any(REMOVE in finding["remedy"] for finding in findings)
    assert site.runner.plan()["retcode"] == 0


@pytest.mark.parametrize("changes", [{}, {"machine_id": "f" * 32}, {"hostname": "w-1"}])
def test_reinstalled_host_needs_a_forced_removal(site: FakeSite, changes: Any) -> None:
    site.facts["new"] = host_facts(**changes)
    stop_kubelet(site)

    [finding] = run_preflight(site)

    assert finding["check"] == "address"
    assert FORCE in finding["remedy"]
    assert FORCE in plan_refusal(site)


def test_plan_offers_both_removals_if_the_host_is_unreachable(site: FakeSite) -> None:
    stop_kubelet(site)

    refusal = plan_refusal(site)

    assert refusal.count(REMOVE) == 2
    assert FORCE in refusal


def test_blank_host_at_the_address_of_a_ready_node_is_not_its_replacement(site: FakeSite) -> None:
    site.facts["new"] = host_facts()

    findings = run_preflight(site)

    assert "address" in {finding["check"] for finding in findings}
    assert not any(FORCE in finding["remedy"] for finding in findings)


def test_removal_of_the_bootstrap_node_is_never_advised(site: FakeSite) -> None:
    site.kube.nodes_by_name["w-1"]["metadata"]["labels"]["node-role.kubernetes.io/bootstrap"] = ""
    site.facts["new"] = host_facts(**INSTALLED)

    [finding] = run_preflight(site)

    assert REMOVE not in finding["remedy"] + plan_refusal(site)


def test_terminating_old_node_is_named_with_its_finalizer(site: FakeSite) -> None:
    metadata = site.kube.nodes_by_name["w-1"]["metadata"]
    metadata.update(deletionTimestamp="2026-01-01T00:00:00Z", finalizers=["example.com/hold"])
    site.facts["new"] = host_facts()

    [finding] = run_preflight(site)

    assert "example.com/hold" in finding["remedy"]
    assert "example.com/hold" in plan_refusal(site)
