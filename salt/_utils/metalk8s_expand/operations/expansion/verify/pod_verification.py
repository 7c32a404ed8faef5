"""Decide when an expansion runs the Pod test on a node, and act on the result.

A node is tested before it is uncordoned. If that is inconclusive, for example because CoreDNS is
waiting for this very node, it is tested again at the end of the run.

An annotation marks the Node from its deployment until the test is over, so that the next run tests
it after a failure or a kill. The cordon cannot serve as that mark, because a node that awaits
its second test has none. The annotation also records a failure, which only a passed test or
``probe=False`` clears.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial

from metalk8s_expand.cluster.nodes import cordon, health, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion import cordons
from metalk8s_expand.operations.expansion.operation import RETRY_HINT, Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.rollback import describe_final_state
from metalk8s_expand.operations.expansion.verify import network_pods
from metalk8s_expand.operations.pod_test.runner import is_node_at_fault
from metalk8s_expand.platform import messages
from metalk8s_expand.platform.clock import Task, Wait, retry, run_task
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import Command, Hint, Notice, to_notice
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems
from metalk8s_expand.runs.steps import StepName

# A test that had a longer head start may have failed only because the network was not up yet.
MAX_HEAD_START_S = 10.0
# A test that passed with a longer head start is repeated, because the node may have broken since.
MAX_PASS_AGE_S = 60.0
# Each check whether the test can start takes several requests.
START_POLL_INTERVAL_S = 1.0


def mark_pending(expansion: Expansion, name: str) -> Task[None]:
    """Record on the Node that it has to be tested, without overwriting a failure."""
    yield from _read_earlier_failure(expansion, name)
    if name not in expansion.pod_test.earlier_failures:
        yield from _annotate(expansion, name, "true")


def start_peer_during(expansion: Expansion, name: str, deployment: Task[None]) -> Task[None]:
    """Run a node's deployment, and start the peer's Pod of its test in the pauses.

    That saves a second or two, which only shows if no other node is waiting to enter service.
    """
    if expansion.options.probe is False or expansion.unverified != {name}:
        return (yield from deployment)
    with closing(deployment), closing(expansion.pod_test.start_peer(name)) as start:
        for pause in deployment:
            next(start, None)
            yield pause


class NodeTrial:
    """A deployed node's first test, which ``advance`` starts early. The caller must close it."""

    def __init__(self, expansion: Expansion, node: NodeSpec) -> None:
        self._expansion, self._node = expansion, node
        self._clock = expansion.run.clock
        self._test = self._run_test()
        self._started_at: float | None = None
        self._due_at = 0.0
        self._error: DeployError | None = None
        self._has_retried_monitor = False

    def advance(self, can_start: Callable[[], bool]) -> None:
        """Give the test a turn if one is due, while the Pod network's monitor has yet to report."""
        expansion, name = self._expansion, self._node.name
        if expansion.options.probe is False or self._clock.monotonic() < self._due_at:
            return
        pause = START_POLL_INTERVAL_S
        if self._started_at is not None or can_start():
            pause = next(self._test, pause)
        self._due_at = self._clock.monotonic() + pause
        # A monitor that started without routes would report a failure until its next check.
        if not self._has_retried_monitor and name in expansion.pod_test.routes.passed:
            self._has_retried_monitor = True
            network_pods.retry_monitor(expansion.run, name)

    def finish(self, notice: WaitNotice) -> Task[None]:
        """If the node is at fault, cordon it and raise DeployError."""
        expansion, name, pod_test = self._expansion, self._node.name, self._expansion.pod_test
        if expansion.options.probe is not False:
            for pause in self._complete_test():
                reason = pod_test.wait_reasons.get(name, "the test Pods have not passed yet")
                notice.update(describe_problems([to_notice(reason)]))
                yield pause
            pod_test.results[name] = self._error
            if not self._error:
                expansion.run.progress(name, StepName.VERIFY, "Pod test passed")
        # CoreDNS may be waiting for this node, which then cannot pass while it is cordoned.
        may_restore_dns = roles.INFRA in self._node.roles and name in pod_test.blocked_by_dns
        if self._error and _must_hold(expansion, name) and not may_restore_dns:
            yield from _hold(expansion, name)
            raise _build_failure(expansion, name, self._error, is_held=True)
        if not _needs_second_test(expansion, name):
            yield from _annotate(expansion, name, None)

    def close(self) -> None:
        """Delete the Pods of an unfinished test."""
        self._test.close()

    def _run_test(self) -> Task[None]:
        expansion, name = self._expansion, self._node.name
        self._started_at = self._clock.monotonic()
        yield from _read_earlier_failure(expansion, name)
        self._error = yield from expansion.pod_test.test_node(name, _is_optional(expansion, name))

    def _complete_test(self) -> Task[None]:
        head_start_s = 0 if self._started_at is None else self._clock.monotonic() - self._started_at
        yield from self._test
        if head_start_s > (MAX_HEAD_START_S if self._error else MAX_PASS_AGE_S):
            self._test = self._run_test()
            yield from self._test


def verify_remaining_nodes(expansion: Expansion, plan: Plan, names: Sequence[str] | None) -> None:
    """Repeat inconclusive tests. With ``probe=True``, also test the other selected nodes.

    Those other nodes are not cordoned if they fail, because the plan does not list that change.
    """
    run, pod_test, is_required = expansion.run, expansion.pod_test, expansion.options.probe
    tested = sorted(pod_test.results.keys() - expansion.errors.keys())
    repeated = [name for name in tested if _needs_second_test(expansion, name)]
    selected = repeated + (_select_other_nodes(expansion, plan, names) if is_required else [])
    if not selected:
        return
    run.progress("", "probe", f"starting a test Pod on {format_first_names(selected)}")
    run.lock.check()
    pod_test.start_new_round()
    optional = {name for name in selected if _is_optional(expansion, name)}
    results = pod_test.test_nodes(selected, run.stoppable_clock, optional)
    pod_test.results.update(results)
    pod_test.announce_passed(run.progress, results)
    held = {name for name in repeated if _must_hold(expansion, name)}
    for name, error in results.items():
        if error and (name in held or is_required):
            expansion.errors[name] = _build_failure(expansion, name, error, name in held)
    for name in repeated:
        if name in held:
            run_task(_hold(expansion, name), run.clock)
            expansion.states[name] = describe_final_state(run, expansion.settings.node(name))
        else:
            run_task(_annotate(expansion, name, None), run.clock)


def _select_other_nodes(expansion: Expansion, plan: Plan, names: Sequence[str] | None) -> list[str]:
    """Return the selected nodes that are healthy and schedulable, and have not been tested."""
    candidates = {name for name in plan.names if not expansion.is_unsuccessful(name)}
    candidates -= expansion.pod_test.results.keys()
    cordoned = set(map(get_name, expansion.run.cluster.kube.cordoned_nodes()))
    for name in sorted(candidates & cordoned):
        message = "is cordoned, so probe=True runs no Pod there"
        expansion.notes.append(Notice("probe-skipped", message, name, f"{name} "))
        candidates.remove(name)
    return [node.name for node in expansion.settings.select_nodes(names) if node.name in candidates]


def list_untested(expansion: Expansion, plan: Plan) -> list[Notice]:
    """Return the report's entries for the tests that did not run or were inconclusive."""
    if not expansion.pod_test.results:
        # A failed node may have no Node.
        names = [each.name for each in plan.nodes if not expansion.is_unsuccessful(each.name)]
        return [] if expansion.options.probe or plan.is_empty else [health.describe_untested(names)]
    names_by_reason = defaultdict(list)
    for name, error in expansion.pod_test.results.items():
        if error and not is_node_at_fault(error):
            names_by_reason[messages.join_hints([error.summary, error.hint])].append(name)
    untested = expansion.pod_test.list_gaps()
    for reason, names in names_by_reason.items():
        # A repeated run does not test a node that is in service.
        command = health.build_test_command(names)
        subject = f"whether Pods work on {format_first_names(names)}: "
        untested.append(to_notice(Hint(subject, reason, "; to test again: ", command)))
    return untested


def build_replacement_command(expansion: Expansion, **overrides: object) -> Command | None:
    """Return the command of the replacement that this expansion is part of, if any."""
    command = expansion.run.build_command(**overrides)
    return command if command.text.startswith(f"{messages.RUNNER_PREFIX}replace_node ") else None


def _is_optional(expansion: Expansion, name: str) -> bool:
    return not expansion.options.probe and name not in expansion.pod_test.earlier_failures


def _must_hold(expansion: Expansion, name: str) -> bool:
    error = expansion.pod_test.results[name]
    return is_node_at_fault(error) or bool(error and name in expansion.pod_test.earlier_failures)


def _needs_second_test(expansion: Expansion, name: str) -> bool:
    error = expansion.pod_test.results.get(name)
    return bool(error and (error.retry or expansion.options.probe))


def _build_failure(
    expansion: Expansion, name: str, error: DeployError, is_held: bool
) -> DeployError:
    message, hint = error.message, Hint(error.hint or RETRY_HINT)
    if is_held:
        if not is_node_at_fault(error):
            message = f"the node failed an earlier test, and {message}"
        # The whole request would also deploy its other nodes untested.
        alone = expansion.settings.node(name).command(probe=False, plan=expansion.options.plan)
        command = build_replacement_command(expansion, probe=False) or alone
        hint = Hint(hint, "; it stays cordoned until it passes; to release it untested: ", command)
    elif error.code != "probe-inconclusive":
        return error
    problems = [each for each in error.problems if isinstance(each, Notice)]
    # Callers of probe=True rely on one code for a test that did not pass.
    return DeployError(
        message,
        code="probe-failed",
        node=name,
        problems=network_pods.explain(expansion.run, name, problems),
        hint=hint,
        log=error.log,
        retry=error.retry,
    )


def _read_earlier_failure(expansion: Expansion, name: str) -> Task[None]:
    run = expansion.run
    wait = Wait("the API to return the Node", cordons.WRITE_TIMEOUT_S, hint=RETRY_HINT)
    node_obj = yield from retry(wait, partial(run.cluster.kube.node, name), run.clock)
    if cordon.has_failed_pod_test(node_obj or {}):
        expansion.pod_test.earlier_failures.add(name)


def _hold(expansion: Expansion, name: str) -> Task[None]:
    yield from _annotate(expansion, name, cordon.POD_TEST_FAILED)
    yield from cordons.hold(expansion, name)


def _annotate(expansion: Expansion, name: str, value: str | None) -> Task[None]:
    run = expansion.run
    patch = {"metadata": {"annotations": {cordon.POD_TEST_ANNOTATION: value}}}
    run.lock.check()
    wait = Wait("the API to update the Node", cordons.WRITE_TIMEOUT_S, hint=RETRY_HINT)
    yield from retry(wait, partial(run.cluster.kube.merge_patch_node, name, patch), run.clock)
