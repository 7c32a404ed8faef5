"""The queue worker: successful and failed expansions, other runs, and killed workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan, SelectPlan
from metalk8s_expand.operations.expansion.steps import EXPANSION_STEPS
from metalk8s_expand.operations.queue.rules import ATTEMPT_IN_PROGRESS, MAX_ATTEMPTS
from metalk8s_expand.operations.queue.store import read_requests, submit_request
from metalk8s_expand.operations.queue.worker import QueueWorker, WorkerResult, render_requests
from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.platform.errors import (
    ExpandError,
    LockedError,
    QuorumError,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from metalk8s_expand.runs.steps import PlannedStep
from tests.fakes.clock import FakeClock
from tests.fakes.kube import FakeKube, down

NAMES = ("w-1", "w-2", "w-3")
DEPLOYED = {"nodeInfo": {"kubeletVersion": "v1"}}


class Site:
    """A cluster with the nodes ``there``.

    The plan refuses the nodes ``refused`` and the nodes ``failing`` fail, each for its reason.
    """

    def __init__(self, clock: FakeClock) -> None:
        self.clock = clock
        self.kube = FakeKube()
        self.declared = list(NAMES)
        self.there: set[str] = set()
        self.refused: dict[str, str] = {}
        self.failing: dict[str, str] = {}
        self.failure_code = "failed"
        self.error: BaseException | None = None
        self.killed = False
        self.expansions: list[tuple[str, ...]] = []
        self.waits: list[float] = []
        self.lease: dict[str, Any] | None = None
        self.pillars = 0

    def settings(self) -> Settings:
        self.pillars += 1
        return Settings(
            nodes={name: NodeSpec(name, "2.0", ("node",), ()) for name in self.declared}
        )

    def plan(self, declared: Settings, names: Sequence[str]) -> Plan:
        chosen = declared.select_nodes(names)
        plans = [
            NodePlan(
                node,
                () if node.name in self.refused else (PlannedStep(EXPANSION_STEPS[-1], ""),),
                blocker=self.refused.get(node.name),
            )
            for node in chosen
            if node.name not in self.there
        ]
        return Plan(
            nodes=tuple(plans),
            unchanged=tuple(node.name for node in chosen if node.name in self.there),
        )

    def expand(self, names: Sequence[str], wait_s: float, admit: SelectPlan) -> dict[str, Any]:
        self.waits.append(wait_s)
        if isinstance(self.error, LockedError):
            raise self.error
        plan = admit(self.plan(self.settings(), names))
        assert not plan.rejected
        self.expansions.append(tuple(item.node.name for item in plan.nodes))
        if self.killed:
            raise KeyboardInterrupt
        if self.error:
            raise self.error
        nodes = [self._node(item.node.name) for item in plan.nodes]
        retcode = 8 if self.failing else 0
        return {"id": "1", "ok": not retcode, "retcode": retcode, "elapsed": 0, "nodes": nodes}

    def _node(self, name: str) -> dict[str, Any]:
        reason = self.failing.get(name)
        if reason is None:
            self.there.add(name)
        error = (
            {"code": self.failure_code, "message": reason}
            if reason and not reason.startswith("skipped")
            else None
        )
        return {
            "name": name,
            "ok": reason is None,
            "error": error,
            "steps": [{"name": "verify", "elapsed": 0, "ok": reason is None}],
            "skipped": reason if reason and not error else None,
        }

    def get(self) -> dict[str, Any] | None:
        """Return the Lease."""
        return self.lease

    def ask(self, *names: Any) -> None:
        for name in names:
            submit_request(self.kube, self.settings, name, False, self.clock)

    def work(self) -> dict[str, Any]:
        return self.process().as_dict()

    def process(self) -> WorkerResult:
        for name in self.there:
            self.kube.nodes_by_name[name] = {"metadata": {"name": name}, "status": DEPLOYED}
        turn = QueueWorker(self.kube, self, self.settings, self.expand, self.clock)
        return turn.process()

    @property
    def asked(self) -> dict[str, Any]:
        return {
            name: (each.attempts, each.error or None)
            for name, each in read_requests(self.kube).items()
        }


@pytest.fixture
def site(clock: FakeClock) -> Site:
    return Site(clock)


@pytest.mark.parametrize(
    "node",
    ["nobody", "{{ 7 }}", "a" * 10_000, "w-1\n", None, ["w-1"], {"w-1": 1}, True, 1.0, b"w-1", ""],
)
def test_request_of_undeclared_node_is_not_stored(site: Site, node: Any) -> None:
    with pytest.raises(SettingsError, match="is refused") as caught:
        site.ask(node)
    assert len(caught.value.message) < 400
    assert site.kube.writes == []


def test_hundred_equal_requests_are_one_expansion(site: Site) -> None:
    site.ask(*["w-1"] * 100)
    assert site.pillars == 1, "the first alone renders the pillar"
    assert site.work()["queue"] == []
    assert site.work()["report"] is None
    assert site.expansions == [("w-1",)]


def test_empty_queue_renders_no_pillar(site: Site) -> None:
    assert site.work()["queue"] == []
    assert site.pillars == 0


def test_requests_stay_while_other_run_holds_lock(site: Site) -> None:
    site.ask("w-1")
    site.lease = {
        "spec": {
            "holderIdentity": "other",
            "renewTime": format_micro_time(site.clock.now() - 30),
            "leaseDurationSeconds": 60,
        }
    }
    site.error = LockedError("held by another")
    result = site.process()
    assert (result.locked, result.as_dict()["retcode"], site.waits) == ("held by another", 0, [0])
    assert site.asked == {"w-1": (0, None)}
    assert "Another run is active, so the requests stay queued: held by another" in render_text(
        render_requests(result)
    )


def test_worker_waits_until_unresponsive_holder_expires(site: Site) -> None:
    site.ask("w-1")
    site.lease = {
        "spec": {
            "holderIdentity": "other",
            "renewTime": format_micro_time(site.clock.now() - 300),
            "leaseDurationSeconds": 60,
        }
    }
    assert site.work()["queue"] == []
    assert site.waits == [75]


def test_failed_request_is_retried_up_to_limit(site: Site) -> None:
    site.ask("w-1", "w-2")
    site.failing = {"w-1": "it broke"}
    assert site.work()["retcode"] == 8
    assert site.asked == {"w-1": (1, "it broke")}
    for _ in range(600):
        site.clock.sleep(10)
        site.work()
    assert site.expansions == [("w-1", "w-2")] + [("w-1",)] * (MAX_ATTEMPTS - 1)
    assert read_requests(site.kube)["w-1"].is_parked
    site.ask("w-1")
    site.work()
    assert len(site.expansions) == MAX_ATTEMPTS, (
        "an event does not try again what a person must look at"
    )
    site.failing = {}
    submit_request(site.kube, site.settings, "w-1", True, site.clock)
    assert site.work()["queue"] == []


def test_skipped_host_is_retried(site: Site) -> None:
    site.ask("w-1")
    site.failing = {"w-1": "skipped: no SSH"}
    site.work()
    assert site.asked == {"w-1": (1, "skipped: no SSH")}


def test_request_of_node_added_by_hand_is_removed(site: Site) -> None:
    site.ask("w-1")
    site.failing = {"w-1": "it broke"}
    site.work()
    site.there = {"w-1"}
    assert site.work()["queue"] == []


def test_refused_node_does_not_delay_other_nodes(site: Site) -> None:
    site.ask("w-1", "w-2")
    site.refused = {"w-1": "it has other roles"}
    site.work()
    assert site.expansions == [("w-2",)]
    assert site.asked == {"w-1": (1, "it has other roles")}


def test_killed_worker_keeps_request_up_to_limit(site: Site) -> None:
    site.ask("w-1")
    site.killed = True
    for _ in range(MAX_ATTEMPTS):
        with pytest.raises(KeyboardInterrupt):
            site.work()
        assert list(site.asked) == ["w-1"]
        site.clock.sleep(3600)
    assert site.asked == {"w-1": (MAX_ATTEMPTS, ATTEMPT_IN_PROGRESS)}
    assert site.work()["report"] is None


def test_unhealthy_cluster_costs_no_attempt(site: Site) -> None:
    def refuse(*words: Any) -> Any:
        raise QuorumError("etcd is not well")

    site.ask("w-1")
    with mock.patch.object(site, "expand", refuse):
        for _ in range(2 * MAX_ATTEMPTS):
            with pytest.raises(QuorumError):
                site.work()
        assert site.asked == {"w-1": (0, "etcd is not well")}


@pytest.mark.parametrize("error", [UnreachableError("the API is away"), LockedError("lost it")])
def test_error_of_whole_expansion_is_raised_and_stored(site: Site, error: ExpandError) -> None:
    def half(names: Sequence[str], wait_s: float, admit: SelectPlan) -> Any:
        admit(site.plan(site.settings(), names))
        raise error

    site.ask("w-1")
    with mock.patch.object(site, "expand", half):
        with pytest.raises(type(error)):
            site.work()
        assert site.asked == {"w-1": (1, error.message)}


def test_failed_queue_write_hides_no_error(site: Site) -> None:
    def away(*words: Any) -> Any:
        site.kube.fail = down(10_000)
        raise QuorumError("etcd is not well")

    site.ask("w-1")
    with mock.patch.object(site, "expand", away), pytest.raises(QuorumError):
        site.work()


def test_request_of_node_no_longer_declared_is_removed(site: Site) -> None:
    site.ask("w-1", "w-2")
    site.declared.remove("w-1")
    site.work()
    assert (site.expansions, read_requests(site.kube)) == ([("w-2",)], {})


def test_result_is_rendered_as_text(site: Site) -> None:
    assert render_text(render_requests(site.process())) == "No request is pending."
    site.ask("w-1")
    site.failing = {"w-1": "it broke"}
    assert "w-1: attempt 1 of 5: it broke" in render_text(
        render_requests(replace(site.process(), report=None))
    )


@pytest.mark.parametrize("code", ["control-plane-unhealthy", "pod-network-unconfirmed"])
@pytest.mark.parametrize("names", [NAMES[:1], NAMES])
def test_requests_that_are_all_held_back_get_parked(
    site: Site, code: str, names: Sequence[str]
) -> None:
    site.failing = dict.fromkeys(names, "held back")
    site.failure_code = code
    site.ask(*names)

    for _ in range(MAX_ATTEMPTS + 1):
        site.work()
        site.clock.sleep(3600)

    assert len(site.expansions) == MAX_ATTEMPTS
    assert site.asked == dict.fromkeys(names, (MAX_ATTEMPTS, "held back"))
