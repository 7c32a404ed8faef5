"""``request`` and ``work`` add the nodes that events ask for."""

from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path

import pytest

from metalk8s_expand.operations.queue.rules import (
    ATTEMPT_IN_PROGRESS,
    INITIAL_BACKOFF_S,
    MAX_ATTEMPTS,
)
from metalk8s_expand.operations.queue.store import list_requests
from metalk8s_expand.platform.errors import LockedError, QuorumError, SettingsError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.runs.locking.holder import describe_this_process
from metalk8s_expand.runs.locking.lock import acquire
from tests.fakes.clock import FakeClock
from tests.fakes.kube import FakeKube
from tests.fakes.runner import PILLAR, RunnerCalls, drifted, node
from tests.fakes.runner_scenarios import (
    WITHOUT_SSH,
    MakeRunner,
    everyone,
    heard,
    operation_during_the_checks,
)
from tests.ports import free_port

pytestmark = pytest.mark.heavy


class Killed(BaseException):
    """The end of a process that does nothing afterwards."""


class TestRequests:
    def test_request_is_listed_and_processed(self, make_runner: MakeRunner) -> None:
        entry = {**PILLAR["nodes"]["w-1"], "ssh": {"host": "127.0.0.1", "port": free_port()}}
        runner = make_runner(pillar={**PILLAR, "nodes": {"w-1": entry}})
        assert [runner.request("w-1") for _ in range(3)] == [
            {"node": "w-1", "changed": changed} for changed in (True, False, False)
        ]
        assert [row["node"] for row in runner.status()["queue"]] == ["w-1"]
        result = runner.work()
        assert result["report"]["nodes"][0]["ok"] is False
        [row] = runner.status()["queue"]
        assert (row["node"], row["attempts"], row["parked"]) == ("w-1", 1, False)
        assert "does not answer" in row["error"] or "refused" in row["error"], row

    def test_node_of_another_version_does_not_block_the_queue(
        self, make_runner: MakeRunner, clock: FakeClock
    ) -> None:
        nodes = {**WITHOUT_SSH["nodes"], "w-2": {**PILLAR["nodes"]["w-2"], "version": "9"}}
        runner = make_runner(pillar={**PILLAR, "nodes": nodes})
        runner.request("w-2")
        for _ in range(6):
            runner.work()
            clock.sleep(3600.0)
        [stored] = runner.status()["queue"]
        assert (stored["node"], stored["parked"]) == ("w-2", True)
        assert "the saltenv metalk8s-9" in stored["error"]
        runner.request("w-1")
        assert [item["name"] for item in runner.work()["report"]["nodes"]] == ["w-1"]

    def test_request_of_a_deployed_node_is_done_immediately(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        runner.request("w-1")
        assert (runner.work()["done"], runner.status()["queue"], heard(runner)) == (["w-1"], [], [])

    def test_work_reports_the_holder_of_the_lock(self, make_runner: MakeRunner) -> None:
        runner = make_runner()
        runner.request("w-1")
        with acquire(
            runner.cluster.leases(),
            describe_this_process("20260101000000", "expand w-1"),
            clock=runner.clock,
        ):
            result = runner.work()
        assert "20260101000000" in result["locked"]
        assert ([row["attempts"] for row in result["queue"]], result["retcode"]) == ([0], 0)

    @pytest.mark.usefixtures("drift_is_new")
    def test_killed_worker_keeps_the_request_and_counts_its_attempt(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(drifted("w-1"))
        runner.request("w-1")
        kube, lease = runner.cluster.kube, runner.cluster.leases().kube
        answers = kube.fail, lease.fail

        def kill(request: str) -> None:
            """End the process at its first change of the Node: it writes nothing afterwards."""
            if request.startswith(f"PATCH {NODES_PATH}/"):
                kube.fail = lease.fail = dead
                dead(request)

        def dead(request: str) -> None:
            raise Killed

        kube.fail = kill
        with pytest.raises(Killed):
            runner.work()
        kube.fail, lease.fail = answers
        [row] = runner.status()["queue"]
        assert (row["node"], row["attempts"], row["error"]) == ("w-1", 1, ATTEMPT_IN_PROGRESS)
        assert runner.work()["report"] is None, "a minute has not passed"
        runner.clock.sleep(INITIAL_BACKOFF_S)
        result = runner.work()
        assert "another run holds the lock" in result["locked"], (
            "the dead one does not look dead yet"
        )
        assert result["queue"] == [row]
        runner.clock.sleep(3 * INITIAL_BACKOFF_S)
        result = runner.work()
        assert (result["locked"], result["report"]["ok"], result["queue"]) == (None, True, [])

    def test_wait_for_the_lock_of_a_dead_run_is_no_attempt(self, make_runner: MakeRunner) -> None:
        runner = make_runner(pillar=WITHOUT_SSH)
        runner.request("w-1")
        leases, attempts = runner.cluster.leases(), []
        acquire(leases, describe_this_process("20260101000000", "expand w-1"), clock=runner.clock)
        runner.clock.sleep(3600)
        began = runner.clock.now()
        # The first write of the Lease ends the wait.
        leases.before = lambda: attempts.append(list_requests(runner.cluster.kube)[0]["attempts"])
        [row] = runner.work()["queue"]
        assert (attempts[0], row["attempts"], row["last"] - began >= 60) == (0, 1, True)
        assert runner.work()["report"] is None, "the pause follows the attempt, not the wait"

    @pytest.mark.usefixtures("drift_is_new")
    def test_node_that_others_add_before_the_lock_is_done(self, make_runner: MakeRunner) -> None:
        runner = self.changed_at_the_lock(
            make_runner, lambda kube: kube.put(NODES_PATH, node("w-1"))
        )
        result = runner.work()
        assert [item["name"] for item in result["report"]["nodes"]] == ["w-2"]
        assert (result["report"]["ok"], result["queue"]) == (True, [])

    @pytest.mark.usefixtures("drift_is_new")
    def test_node_that_is_refused_since_the_lock_is_left_alone(
        self, make_runner: MakeRunner
    ) -> None:
        other = node("w-1")
        other["metadata"]["labels"] = {"node-role.kubernetes.io/etcd": ""}
        runner = self.changed_at_the_lock(
            make_runner, lambda kube: kube.put(NODES_PATH, copy.deepcopy(other))
        )
        result = runner.work()
        assert [item["name"] for item in result["report"]["nodes"]] == ["w-2"]
        assert runner.cluster.kube.nodes_by_name["w-1"] == other
        [row] = result["queue"]
        assert (row["node"], row["attempts"], result["retcode"]) == ("w-1", 1, 0)
        assert "deployed with the roles etcd" in row["error"]
        runner.clock.sleep(INITIAL_BACKOFF_S)
        result = runner.work()
        assert (result["report"]["nodes"], result["queue"][0]["attempts"]) == ([], 2)

    @pytest.mark.usefixtures("drift_is_new")
    def test_cluster_that_is_unhealthy_since_the_lock_costs_no_attempt(
        self, make_runner: MakeRunner
    ) -> None:
        runner = self.changed_at_the_lock(
            make_runner, lambda kube: setattr(kube, "readyz", (500, "etcd failed"))
        )
        before = copy.deepcopy(runner.cluster.kube.nodes_by_name)
        for _ in range(2 * MAX_ATTEMPTS):
            with pytest.raises(QuorumError):
                runner.work()
        assert runner.cluster.kube.nodes_by_name == before
        assert [row["attempts"] for row in runner.status()["queue"]] == [0, 0]

    def changed_at_the_lock(
        self, make_runner: MakeRunner, change: Callable[[FakeKube], None]
    ) -> RunnerCalls:
        """Return calls with two requests. The cluster changes when a worker has planned them."""
        runner = make_runner(drifted("w-1"), drifted("w-2"))
        runner.request("w-1")
        runner.request("w-2")
        leases = runner.cluster.leases()

        def acquired() -> None:
            leases.after = lambda: None
            change(runner.cluster.kube)

        leases.after = acquired
        return runner

    def test_attempt_that_another_operation_ends_counts(self, make_runner: MakeRunner) -> None:
        runner = make_runner()
        runner.request("w-1")
        with (
            operation_during_the_checks(),
            pytest.raises(LockedError, match="another operation"),
        ):
            runner.work()
        assert runner.cluster.kube.nodes() == []
        [row] = runner.status()["queue"]
        assert (row["attempts"], "another operation" in row["error"]) == (1, True)
        assert runner.work()["report"] is None, "a minute has not passed"

    def test_status_names_request_that_no_worker_tries(self, make_runner: MakeRunner) -> None:
        runner = make_runner()
        runner.request("w-1")
        assert runner.status()["configuration"]["problems"] == []
        runner.clock.sleep(3600)
        [problem] = runner.status()["configuration"]["problems"]
        assert problem.startswith("nothing processes the queued requests for w-1; ")

    def test_status_names_reaction_that_salt_does_not_find(
        self, make_runner: MakeRunner, tmp_path: Path
    ) -> None:
        path = "metalk8s/reactor/metalk8s_expand_add.sls"
        (tmp_path / path).parent.mkdir(parents=True)
        (tmp_path / path).touch()
        opts = {
            "file_roots": {"metalk8s-2.0": [str(tmp_path)]},
            "reactor": [{"metalk8s/expand/add": [f"salt://{path}"]}, {"other": ["salt://a.sls"]}],
        }
        [problem] = make_runner(**opts).status()["configuration"]["problems"]
        assert f"salt://{path} is not in the saltenv base" in problem
        opts["reactor"] = [{"metalk8s/expand/add": f"salt://{path}?saltenv=metalk8s-2.0"}]
        assert make_runner(**opts).status()["configuration"]["problems"] == []

    def test_queue_is_text_for_people(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone(), __cli="salt-run")
        assert runner.work()["text"] == "No request is pending."
        runner.request("w-1")
        assert "w-1: waiting" in runner.status()["text"]

    def test_request_of_an_undeclared_name_is_refused(self, make_runner: MakeRunner) -> None:
        runner = make_runner()
        for wrong in ("w-9", "{{ 1 }}", None, ["w-1"]):
            with pytest.raises(SettingsError, match="is refused"):
                runner.request(wrong)
        assert runner.status()["queue"] == []
