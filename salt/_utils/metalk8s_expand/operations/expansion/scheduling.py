"""Decide when each node of an expansion runs its ``steps``.

A node has up to two turns: one to prepare its host, and one to join, with all later steps.

- Control-plane nodes join one at a time, in the plan's order.
- Beside them, up to ``max_parallel`` hosts are prepared or workers join, and fewer while the Salt
  master cannot keep up.
- Workers wait while a new etcd voter may take the API down. Those in service go last, and alone.
- A large batch starts with a canary: see ``network_guard``.

``_may_prepare`` and ``_may_join`` apply these rules, and ``_find_reason_to_skip`` says what ends a
run. Any other failure only ends the steps of its own node, which then goes to ``rollback``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from itertools import chain, islice

from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.deployments.interface.traits import EtcdJoin
from metalk8s_expand.operations.expansion.network_guard import NetworkGuard
from metalk8s_expand.operations.expansion.operation import REJECTED_CODE, Expansion
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.rollback import clean_up_failed, roll_back
from metalk8s_expand.platform.clock import Task
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ExpandError, StoppedError
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.runs.context import describe_failure
from metalk8s_expand.runs.locking.rules import LockLostError
from metalk8s_expand.runs.reports.report import PhaseName
from metalk8s_expand.runs.scheduler import Scheduler
from metalk8s_expand.runs.steps import Step, StepName

# Two identical failures could still be two hosts that happen to have the same fault.
MAX_FAILURES = 3


def schedule(expansion: Expansion, plan: Plan) -> None:
    """Run the steps of all nodes in the plan, and record their results in ``expansion``."""
    expansion.plans.update({each.name: each for each in plan.nodes})
    run = expansion.run
    with run.journal.batch_writes(), closing(Scheduler[object](run.clock)) as tasks:
        turns = _Turns(expansion, plan, tasks)
        new = plan.new_nodes if plan.canary else []
        # The other nodes cannot outnumber anyone, and the Pod network may depend on their repair.
        turns.join(plan.without(set(new)))
        if new:
            turns.join(plan.only(turns.send_canary(new)))
        turns.finish_preparations()


class _Streak:
    """Notices that the first workers all fail alike, whose cause is then usually not in the hosts.

    One success, or one other failure, ends it for good.
    """

    def __init__(self, noun: str) -> None:
        self._noun = noun
        self.running: set[str] = set()
        self._failed: list[str] = []
        # None stands for a success.
        self._causes: set[str | None] = set()

    @property
    def _is_alike(self) -> bool:
        return len(self._causes) == 1 and None not in self._causes

    @property
    def is_undecided(self) -> bool:
        """Failures are faster than successes, so a node in progress may still end the streak."""
        return self._is_alike and bool(self.running)

    @property
    def reason_to_skip(self) -> str | None:
        if not self._is_alike or self.running or len(self._failed) < MAX_FAILURES:
            return None
        return (
            f"the first {len(self._failed)} {self._noun} ({format_first_names(self._failed)}) all"
            " failed for the same reason; fix it, or leave those nodes out, and run the command"
            " again"
        )

    def record(self, name: str, error: ExpandError | None) -> None:
        if name not in self.running:
            return
        self.running.remove(name)
        if error is None or isinstance(error, (StoppedError, LockLostError)):
            self._causes.add(None)
            return
        # Every failed state has the same code. Addresses, job IDs and durations vary.
        text = " ".join(map(str, [error.code, error.message, *error.problems[:1]]))
        self._causes.add(re.sub(rf"(?<!\w){re.escape(name)}(?!\w)|\w*\d\w*", "", text))
        self._failed.append(name)


class _Turns:
    def __init__(self, expansion: Expansion, plan: Plan, tasks: Scheduler[object]) -> None:
        self._expansion = expansion
        self._plan = plan
        self._tasks = tasks
        self._network = NetworkGuard(expansion, plan)
        self._preparations = _Streak("preparations")
        self._deployments = _Streak("deployments")
        # The hosts whose preparation has not started. Spare capacity goes to those of later groups.
        self._hosts = {each.name: each for each in plan.nodes if each.has_step(StepName.PREPARE)}
        # The nodes that are to join now, and those of them that have not started.
        self._group = plan.only(())
        self._control_plane: dict[str, NodePlan] = {}
        self._workers: dict[str, NodePlan] = {}
        self._preparing: set[str] = set()
        self._joining_control_plane: set[str] = set()
        self._joining_workers: set[str] = set()
        self._has_control_plane_joined = False
        self._failed_control_plane = ""

    def join(self, group: Plan) -> None:
        """Run the steps of these nodes to their end."""
        self._group = group
        nodes = [
            each
            for each in sorted(group.nodes, key=lambda each: each.name in group.serial_workers)
            if _list_join_steps(each) and not self._expansion.is_unsuccessful(each.name)
        ]
        self._control_plane = {each.name: each for each in nodes if each.node.is_control_plane}
        self._workers = {each.name: each for each in nodes if not each.node.is_control_plane}
        while self._control_plane or self._workers or self._list_joining():
            self._advance()

    def send_canary(self, names: list[str]) -> list[str]:
        """Let one node join between two checks of the Pod network. Return those that may follow.

        If it fails before it has joined, the network is still untested, so the next one tries.
        """
        expansion = self._expansion
        self._deployments = _Streak("deployments")
        has_joined = False
        while names and not self._deployments.reason_to_skip:
            self._tasks.start(check := self._network.confirm())
            with expansion.phases.measure(PhaseName.CANARY):
                while check in self._tasks.running:
                    self._advance(may_start=False)
            if isinstance(error := self._tasks.results[check], ExpandError):
                self._give_up(names, error)
                return []
            if has_joined or expansion.run.stop_requested():
                break
            self.join(self._plan.only(names[:1]))
            if has_joined := expansion.nodes[names[0]].is_finished:
                # The other hosts may still share a fault.
                self._deployments = _Streak("deployments")
            names = [name for name in names[1:] if not expansion.is_unsuccessful(name)]
        return names

    def finish_preparations(self) -> None:
        while self._hosts or self._preparing:
            self._advance()

    def _give_up(self, names: list[str], error: ExpandError) -> None:
        expansion = self._expansion
        self._hosts.clear()
        self.finish_preparations()
        names = [name for name in names if not expansion.is_unsuccessful(name)]
        expansion.errors.update(dict.fromkeys(names[:1], error))
        for name in names[1:]:
            expansion.skipped[name] = (
                f"the Pod network is not confirmed; see the error of {names[0]}"
            )

    def _advance(self, may_start: bool = True) -> None:
        """Start every turn that the rules allow, and let all running ones take a step."""
        while may_start and (each := next(filter(self._may_start, self._list_next()), None)):
            self._start(each)
        # A step that has timed out leaves its job running, which still waits for the promotion.
        for learner in self._expansion.learners.values():
            learner.promote_if_ready()
        if self._tasks.running:
            self._tasks.advance()

    def _list_next(self) -> Iterator[NodePlan]:
        """Yield the first of each queue. The control plane leads, as nothing waits for a worker."""
        hosts = list(islice(self._hosts.values(), 1))
        yield from islice(self._control_plane.values(), 1)
        yield from (each for each in hosts if each.node.is_control_plane)
        yield from islice((e for e in self._workers.values() if e.name not in self._preparing), 1)
        yield from hosts

    def _may_start(self, each: NodePlan) -> bool:
        if each.name in self._hosts:
            return self._may_prepare(each)
        return each.name not in self._preparing and self._may_join(each)

    def _may_prepare(self, each: NodePlan) -> bool:
        group = self._group
        if not self._has_room():
            return False
        # A new voter can take the API down, and with it the pillar that a preparation needs.
        if self._must_workers_wait() and (
            group.max_parallel == 1
            or any(e.adjustments.etcd_join == EtcdJoin.VOTER for e in group.control_plane)
        ):
            is_next = each.name == next(iter(self._control_plane), None)
            return is_next and not self._joining_control_plane
        return each.node.is_control_plane or not self._preparations.is_undecided

    def _may_join(self, each: NodePlan) -> bool:
        joining = self._list_joining()
        if not self._network.admits(each.name, joining):
            return False
        if each.node.is_control_plane:
            return not self._joining_control_plane
        if each.name in self._group.serial_workers:
            return not (joining or self._control_plane) and each.name == next(iter(self._workers))
        if each.has_step(StepName.DEPLOY) and self._deployments.is_undecided:
            return False
        return self._has_room() and not self._must_workers_wait()

    def _has_room(self) -> bool:
        count = len(self._preparing) + len(self._joining_workers)
        return count < self._plan.max_parallel and self._expansion.master_load.has_room(count)

    def _must_workers_wait(self) -> bool:
        """Once a control-plane node has joined, two voters run, and a third risks nothing."""
        may_overlap = self._has_control_plane_joined and self._group.max_parallel > 1
        has_control_plane = self._control_plane or self._joining_control_plane
        return self._group.workers_wait and bool(has_control_plane) and not may_overlap

    def _list_joining(self) -> set[str]:
        return self._joining_control_plane | self._joining_workers

    def _find_reason_to_skip(self, each: NodePlan) -> str | None:
        expansion, is_worker = self._expansion, not each.node.is_control_plane
        # The cluster may be unhealthy now.
        if not is_worker and (failed := self._failed_control_plane):
            return f"{failed} failed before it; fix that node, then run the same command again"
        if is_worker and each.name in self._hosts and (reason := self._preparations.reason_to_skip):
            return reason
        is_deployment = each.name in self._workers and each.has_step(StepName.DEPLOY)
        if is_deployment and (reason := self._deployments.reason_to_skip):
            return reason
        if reason := expansion.describe_stop():
            return reason
        # Its Pods may need the node that has failed, or be the last replicas that still work.
        errors = (name for name, error in expansion.errors.items() if error.code != REJECTED_CODE)
        if each.has_step(StepName.DRAIN) and (other := next(chain(errors, expansion.skipped), "")):
            return (
                f"its drain counts on {other}, which has not succeeded; fix that node or leave it"
                " out, and run the command again"
            )
        return None

    def _start(self, each: NodePlan) -> None:
        expansion, name, is_worker = self._expansion, each.name, not each.node.is_control_plane
        reason = self._find_reason_to_skip(each)
        is_preparation = self._hosts.pop(name, None) is not None
        if reason or not is_preparation:
            self._dequeue(name)
        if reason:
            expansion.skipped[name] = reason
            if not is_worker and self._failed_control_plane and expansion.nodes[name].is_created:
                self._joining_control_plane.add(name)
                self._tasks.start(self._withdraw(each))
        elif is_preparation:
            self._preparing.add(name)
            if is_worker:
                self._preparations.running.add(name)
            self._tasks.start(self._prepare(each))
        elif error := self._network.check(name):
            expansion.errors[name] = error
        else:
            (self._joining_workers if is_worker else self._joining_control_plane).add(name)
            if is_worker and each.has_step(StepName.DEPLOY):
                self._deployments.running.add(name)
            self._tasks.start(self._join(each))

    def _dequeue(self, name: str) -> None:
        self._control_plane.pop(name, None)
        self._workers.pop(name, None)

    def _prepare(self, each: NodePlan) -> Task[None]:
        """A failure has not changed the cluster, so it never holds up the control plane."""
        expansion, name = self._expansion, each.name
        steps = [planned.step for planned in each.steps if planned.name == StepName.PREPARE]
        if not (yield from _run_steps(expansion, each, steps)):
            self._dequeue(name)
        elif _list_join_steps(each):
            # It has no job while it waits for its turn.
            expansion.run.journal.node_stopped(name)
        else:
            expansion.run.journal.node_finished(name)
        self._preparing.remove(name)
        self._preparations.record(name, expansion.errors.get(name))

    def _join(self, each: NodePlan) -> Task[None]:
        expansion, name = self._expansion, each.name
        if (yield from _run_steps(expansion, each, _list_join_steps(each))):
            expansion.finish_node(each.node)
        error = expansion.errors.get(name)
        self._network.record_end(name)
        self._deployments.record(name, error)
        self._joining_workers.discard(name)
        self._joining_control_plane.discard(name)
        if each.node.is_control_plane and not error:
            self._has_control_plane_joined = True
        # A deleted Node does not mean that etcd is unhealthy, and the next node checks that anyway.
        elif each.node.is_control_plane and error and not isinstance(error, StoppedError):
            self._failed_control_plane = "" if termination.is_cause_of(error) else name

    def _withdraw(self, each: NodePlan) -> Task[None]:
        """Delete the Node that an earlier run has created for a node whose turn does not come."""
        yield from _clean_up(self._expansion, each.name, roll_back(self._expansion, each.node))
        self._joining_control_plane.remove(each.name)


def _list_join_steps(each: NodePlan) -> list[Step]:
    """The host checks have no ``run``, because ``host_checks`` has done them for all nodes."""
    return [e.step for e in each.steps if e.step.run and e.step.name != StepName.PREPARE]


def _run_steps(expansion: Expansion, each: NodePlan, steps: list[Step]) -> Task[bool]:
    """Call each step's ``run`` in order, and return whether all have succeeded.

    ``run_steps`` only adds the journal and the events, and stores an error instead of raising it,
    because other nodes have jobs running.
    """
    yield from expansion.run_steps(each.name, steps, expansion, each.node)
    if has_failed := each.name in expansion.errors:
        yield from _clean_up(expansion, each.name, clean_up_failed(expansion, each.node))
    return not has_failed


def _clean_up(expansion: Expansion, name: str, rollback: Task[None]) -> Task[None]:
    try:
        yield from rollback
    except Exception as error:
        note = Hint(describe_failure("the rollback", error))
        expansion.rolled_back.setdefault(name, []).append(note)
