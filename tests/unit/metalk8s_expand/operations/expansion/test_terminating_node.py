"""Every command treats a Node with a deletion timestamp as terminating and names its finalizers."""

from __future__ import annotations

import copy
import json
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.cluster.nodes.cordon import CORDON_ANNOTATION, is_cordoned
from metalk8s_expand.deployments.standalone import proxies
from metalk8s_expand.operations.expansion.verify.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from tests.fakes.clock import FakeClock
from tests.fakes.etcd_members import voter
from tests.fakes.expansion import FakeSite
from tests.fakes.orchestrations import FAILURE
from tests.fakes.runner import PILLAR, drifted, node
from tests.fakes.runner_fixtures import pass_host_checks

pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("rendered_pillars", "child_processes")]

FINALIZER = "example.com/hold"
CAUSE = "node-terminating"
WITH_ETCD_NODES = {
    **PILLAR,
    "nodes": {
        **PILLAR["nodes"],
        "e-1": {"roles": ["etcd"], "address": "192.0.2.11"},
        "e-2": {"roles": ["etcd"], "address": "192.0.2.12"},
    },
}


@pytest.fixture
def site(tmp_path: Path, clock: FakeClock, patches: ExitStack) -> FakeSite:
    """Return a site with the healthy node i-1, whose other hosts pass the preflight."""
    patches.enter_context(
        mock.patch.object(preflight_hosts, "run_host_preflight", pass_host_checks)
    )
    fake_site = FakeSite(tmp_path, clock, patches, PILLAR)
    fake_site.kube.put(NODES_PATH, node("i-1"))
    return fake_site


def terminate(site: FakeSite, name: str, *finalizers: str) -> None:
    node_obj = site.kube.nodes_by_name[name]
    node_obj["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    node_obj["metadata"]["finalizers"] = list(finalizers or [FINALIZER])
    site.kube.changed(node_obj)


def cordoned_by_us(name: str) -> dict[str, Any]:
    node_obj = node(name)
    node_obj["metadata"]["annotations"][CORDON_ANNOTATION] = "true"
    node_obj["metadata"]["uid"] = f"uid-{name}"
    return {**node_obj, "spec": {"unschedulable": True}}


@pytest.fixture(params=[node, drifted, cordoned_by_us, lambda name: node(name, deployed=False)])
def terminating(request: pytest.FixtureRequest, site: FakeSite) -> dict[str, Any]:
    """Put a terminating Node w-1 into the cluster, and return a copy of it."""
    site.kube.put(NODES_PATH, request.param("w-1"))
    terminate(site, "w-1")
    return copy.deepcopy(site.kube.nodes_by_name["w-1"])


def assert_advises_removal_first(output: object, name: str = "w-1") -> None:
    text = json.dumps(output)
    assert FINALIZER in text
    assert f"kubectl patch node {name} --type=merge" in text
    assert f"expand {name}" not in text.partition(f"remove_node {name}")[0]
    assert "kubectl uncordon" not in text


def by_name(report: dict[str, Any]) -> dict[str, Any]:
    return {result["name"]: result for result in report["nodes"]}


@pytest.mark.usefixtures("terminating")
class TestTerminatingBeforeTheCommand:
    def test_plan_refuses_it(self, site: FakeSite) -> None:
        plan = site.runner.plan("w-1", redeploy=True)

        [worker] = plan["workers"]
        assert (plan["retcode"], worker["steps"]) == (5, [])
        assert_advises_removal_first(worker["refused"])

    def test_expand_adds_only_the_other_nodes(self, site: FakeSite, terminating: Any) -> None:
        results = by_name(site.runner.expand())

        assert results["w-2"]["ok"]
        assert results["w-1"]["error"]["retcode"] == 5
        assert_advises_removal_first(results["w-1"])
        assert site.jobs.names == ["w-2"]
        assert site.kube.nodes_by_name["w-1"] == terminating

    def test_commands_for_this_node_fail(self, site: FakeSite, terminating: Any) -> None:
        for command in (site.runner.add_node, site.runner.register, site.runner.declare):
            with pytest.raises(ConflictError) as caught:
                command("w-1")
            assert_advises_removal_first(caught.value.as_dict()["problems"])
        assert site.kube.nodes_by_name["w-1"] == terminating

    def test_status_and_health_report_one_problem(self, site: FakeSite) -> None:
        status = site.runner.status()
        health = site.runner.health("w-1")

        assert status["nodes"]["w-1"]["state"] == "terminating"
        assert status["overview"]["nodes"]["ready"] == 1
        assert health["retcode"] == 8
        assert health["error"]["problems"] == status["nodes"]["w-1"]["problems"]
        [problem] = health["error"]["problems"]
        assert_advises_removal_first(problem)


class TestOtherCommands:
    @pytest.fixture(autouse=True)
    def terminating_worker(self, site: FakeSite) -> None:
        site.kube.put(NODES_PATH, cordoned_by_us("w-1"))
        terminate(site, "w-1")

    def test_preflight_has_one_finding_even_if_the_host_is_off(self, site: FakeSite) -> None:
        result = site.runner.preflight("w-1")

        assert (result["retcode"], result["hosts"]) == (3, {"w-1": "failed"})
        [finding] = result["findings"]
        assert_advises_removal_first(finding)

    @pytest.mark.usefixtures("drift_is_new")
    def test_queue_keeps_the_request_and_serves_others(self, site: FakeSite) -> None:
        site.runner.request("w-1")
        site.runner.request("w-2")

        [request] = site.runner.work()["queue"]

        assert (request["node"], site.jobs.names) == ("w-1", ["w-2"])
        assert FINALIZER in request["error"]
        assert "remove_node w-1" in request["error"]

    def test_declare_leaves_it_out(self, site: FakeSite) -> None:
        result = site.runner.declare()

        assert "w-1" not in result["declaration"]["metalk8s_expand"]["nodes"]
        assert_advises_removal_first(result["undescribed"]["w-1"])

    def test_undeclared_node_is_reported_without_expand(self, site: FakeSite) -> None:
        site.declare({**PILLAR, "nodes": {"i-1": PILLAR["nodes"]["i-1"]}})

        row = site.runner.status()["undeclared"]["w-1"]

        assert row["state"] == "terminating"
        assert "expand w-1" not in row["problems"][0]
        assert site.runner.health()["error"]["problems"] == row["problems"]

    def test_finalizers_are_bounded_and_escaped(self, site: FakeSite) -> None:
        terminate(site, "w-1", *[f"example.com/{number}\x1b[2J" for number in range(5000)])

        [problem] = site.runner.status()["nodes"]["w-1"]["problems"]

        assert problem.isprintable()
        assert len(problem) < 2000

    def test_api_proxy_update_leaves_it_alone(self, site: FakeSite) -> None:
        site.kube.nodes_by_name["w-1"]["status"]["conditions"] = []

        result = proxies.update(site.cluster, [site.kube.nodes_by_name["w-1"]])

        assert (result.stale, site.kube.writes) == ((), [])

    def test_etcd_node_without_member_does_not_block_workers(self, site: FakeSite) -> None:
        site.declare(WITH_ETCD_NODES)
        site.runner.register("e-1")
        terminate(site, "e-1")
        assert site.cluster.etcd
        # With a member down, the quorum guard rejects every new member.
        site.cluster.etcd.put(voter(2))
        site.cluster.etcd.put(voter(3, healthy=False))

        results = by_name(site.runner.expand(["e-1", "w-2"]))

        assert (results["e-1"]["ok"], results["w-2"]["ok"]) == (False, True)


class TestTerminatingDuringTheRun:
    def after_deployment(self, site: FakeSite, name: str, action: Callable[[], object]) -> None:
        def deployed(deployed_name: str) -> None:
            site.cluster.deployed(deployed_name)
            if deployed_name == name:
                action()

        site.jobs.deployed = deployed

    def assert_only_w1_failed(self, report: dict[str, Any]) -> None:
        results = by_name(report)
        assert (report["retcode"], results["w-2"]["ok"]) == (5, True)
        assert results["w-1"]["error"]["cause"] == CAUSE
        assert_advises_removal_first(results["w-1"]["error"])

    def test_before_the_deployment(self, site: FakeSite) -> None:
        def terminate_once_registered() -> None:
            if "w-1" in site.kube.nodes_by_name:
                terminate(site, "w-1")

        site.kube.after = terminate_once_registered

        report = site.runner.expand()

        self.assert_only_w1_failed(report)
        assert site.jobs.names == ["w-2"]
        assert "delete w-1" not in site.kube.writes

    @pytest.mark.parametrize("job_fails", [False, True])
    def test_during_the_deployment(self, site: FakeSite, job_fails: bool) -> None:
        if job_fails:
            site.jobs.returns["w-1"] = FAILURE
            site.jobs.also_deployed.add("w-1")
        self.after_deployment(site, "w-1", lambda: terminate(site, "w-1"))

        report = site.runner.expand()

        self.assert_only_w1_failed(report)
        assert FINALIZER in by_name(report)["w-1"]["state"]
        assert is_cordoned(site.kube.nodes_by_name["w-1"])
        states = {row["name"]: row["state"] for row in report["cluster"]["after"]["nodes"]}
        assert states["w-1"] == "terminating"

    def test_after_its_last_step(self, site: FakeSite) -> None:
        self.after_deployment(site, "w-2", lambda: terminate(site, "w-1"))

        self.assert_only_w1_failed(site.runner.expand(max_parallel=1))

    def test_gone_after_its_last_step(self, site: FakeSite) -> None:
        self.after_deployment(site, "w-2", lambda: site.kube.nodes_by_name.pop("w-1"))

        results = by_name(site.runner.expand(max_parallel=1))

        assert (results["w-1"]["error"]["retcode"], results["w-2"]["ok"]) == (5, True)

    def test_while_the_run_waits_for_its_recovery(self, site: FakeSite, clock: FakeClock) -> None:
        not_ready = node("w-1")
        not_ready["status"]["conditions"] = []
        site.kube.put(NODES_PATH, not_ready)
        self.after_deployment(site, "w-2", lambda: terminate(site, "w-1"))
        started = clock.monotonic()

        results = by_name(site.runner.expand())

        assert (results["w-1"]["ok"], results["w-2"]["ok"]) == (False, True)
        assert_advises_removal_first(results["w-1"]["error"])
        assert clock.monotonic() - started < VERIFY_TIMEOUT_S

    def test_next_control_plane_node_is_still_added(self, site: FakeSite) -> None:
        site.declare(WITH_ETCD_NODES)
        self.after_deployment(site, "e-1", lambda: terminate(site, "e-1"))

        with mock.patch.object(etcd_snapshot, "take_etcd_snapshot", return_value=None):
            results = by_name(site.runner.expand(["e-1", "e-2"]))

        assert (results["e-1"]["error"]["cause"], results["e-2"]["ok"]) == (CAUSE, True)

    def test_between_reading_and_uncordoning(self, site: FakeSite) -> None:
        site.kube.put(NODES_PATH, site.kube.changed(cordoned_by_us("w-1")))
        site.kube.meddle = lambda kube: terminate(site, "w-1")

        with pytest.raises(ConflictError) as caught:
            node_registration.uncordon(site.kube, "w-1")

        assert caught.value.cause == CAUSE
        assert is_cordoned(site.kube.nodes_by_name["w-1"])
