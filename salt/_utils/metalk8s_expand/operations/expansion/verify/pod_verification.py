"""Decide when an expansion runs the Pod test on a node, and act on the result.

A node is tested before it is uncordoned. If that is inconclusive, for example because CoreDNS is
waiting for this very node, it is tested again at the end of the run.

An annotation marks the Node from its deployment until the test is over, so that the next run tests
it after a failure or a kill. The cordon cannot serve as that mark, because a node that awaits
its second test has none. The annotation also records a failure, which only a passed test or
``probe=False`` clears.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.cordon import (
    POD_TEST_ANNOTATION,
    POD_TEST_FAILED,
    has_failed_pod_test,
)
from metalk8s_expand.cluster.nodes.health import build_test_command, describe_untested
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion import cordons
from metalk8s_expand.operations.expansion.operation import RETRY_HINT, Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.rollback import describe_final_state
from metalk8s_expand.operations.expansion.verify import network_pods
from metalk8s_expand.operations.pod_test.runner import NodeTest, is_node_at_fault
from metalk8s_expand.platform.clock import Clock, Task, Wait, retry, run_task
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import (
    RUNNER_PREFIX,
    Command,
    Hint,
    Notice,
    join_hints,
    to_notice,
)
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.steps import StepName

# A test that had a longer head start may have failed only because the network was not up yet.
MAX_HEAD_START_S = 10.0
# A test that passed with a longer head start is repeated, because the node may have broken since.
MAX_PASS_AGE_S = 60.0
# Each check whether the test can start takes several requests.
START_POLL_INTERVAL_S = 1.0


class EarlyTest:
    """A test that may start while the Pod network's monitor has yet to report.

    Both wait for new Pods on the node, and neither needs the other. The caller must ``close`` it.
    """

    def __init__(self, create_test: Callable[[], NodeTest], clock: Clock) -> None:
        self._create_test = create_test
        self._clock = clock
        self._test: NodeTest | None = None
        self._started_at = self._due_at = 0.0
        self._has_finished = False
        self._error: DeployError | None = None

    def advance(self, can_start: Callable[[], bool]) -> None:
        """Give the test a turn, if one is due."""
        if self._has_finished or self._clock.monotonic() < self._due_at:
            return
        if self._test is None:
            if not can_start():
                self._due_at = self._clock.monotonic() + START_POLL_INTERVAL_S
                return
            self._test = self._create_test()
            self._started_at = self._clock.monotonic()
        try:
            pause = next(self._test)
        except StopIteration as stop:
            self._has_finished = True
            self._error = stop.value
        else:
            self._due_at = self._clock.monotonic() + pause

    def finish(self) -> NodeTest:
        """Return the result, from a new test if this one has not started or started too early."""
        if self._test is not None:
            head_start_s = self._clock.monotonic() - self._started_at
            error = self._error if self._has_finished else (yield from self._test)
            if head_start_s <= (MAX_HEAD_START_S if error else MAX_PASS_AGE_S):
                return error
        return (yield from self._create_test())

    def close(self) -> None:
        """Delete the Pods of an unfinished test."""
        if self._test is not None:
            self._test.close()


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


def verify_pods(
    expansion: Expansion, node: NodeSpec, early: EarlyTest, notice: WaitNotice
) -> Task[None]:
    """Test a deployed node. If it is at fault, cordon it and raise DeployError."""
    name = node.name
    if expansion.options.probe is not False:
        for pause in _record_result(expansion, name, early):
            notice.update(expansion.pod_test.describe_wait(name))
            yield pause
    error = expansion.pod_test.results.get(name)
    # CoreDNS may be waiting for this node, which then cannot pass while it is cordoned.
    is_infra = roles.INFRA in node.roles
    may_restore_dns = is_infra and name in expansion.pod_test.blocked_by_dns
    if error and _must_hold(expansion, name, error) and not may_restore_dns:
        yield from _hold(expansion, name)
        raise _build_failure(expansion, name, error, is_held=True)
    if not _needs_second_test(expansion, name):
        yield from _annotate(expansion, name, None)


def run_test(expansion: Expansion, name: str) -> NodeTest:
    """Run the test, without acting on its result."""
    yield from _read_earlier_failure(expansion, name)
    return (yield from expansion.pod_test.test_node(name, _is_optional(expansion, name)))


def _record_result(expansion: Expansion, name: str, early: EarlyTest) -> Task[None]:
    expansion.pod_test.results[name] = yield from early.finish()
    if expansion.pod_test.results[name] is None:
        expansion.run.progress(name, StepName.VERIFY, expansion.pod_test.describe_pass(name))


def _is_optional(expansion: Expansion, name: str) -> bool:
    return not expansion.options.probe and name not in expansion.pod_test.earlier_failures


def _must_hold(expansion: Expansion, name: str, error: DeployError) -> bool:
    return is_node_at_fault(error) or name in expansion.pod_test.earlier_failures


def _build_failure(
    expansion: Expansion, name: str, error: DeployError, is_held: bool
) -> DeployError:
    """Return the error of a node that has not passed the test. ``error`` is the test's result."""
    message = error.message
    if is_held and not is_node_at_fault(error):
        message = f"the node failed an earlier test, and {message}"
    hint = Hint(error.hint or RETRY_HINT)
    if is_held:
        # The whole request would also deploy its other nodes untested.
        command = build_replacement_command(expansion, probe=False)
        command = command or expansion.settings.node(name).command(
            probe=False, plan=expansion.options.plan
        )
        hint = Hint(hint, "; it stays cordoned until it passes; to release it untested: ", command)
    problems = [each for each in error.problems if isinstance(each, Notice)]
    return DeployError(
        message,
        code="probe-failed",
        node=name,
        problems=network_pods.explain(expansion.run, name, problems),
        hint=hint,
        log=error.log,
        retry=error.retry,
    )


def build_replacement_command(expansion: Expansion, **overrides: object) -> Command | None:
    """Return the command of the replacement that this expansion is part of, if any."""
    command = expansion.run.build_command(**overrides)
    return command if command.text.startswith(f"{RUNNER_PREFIX}replace_node ") else None


def _needs_second_test(expansion: Expansion, name: str) -> bool:
    error = expansion.pod_test.results.get(name)
    return error is not None and bool(error.retry or expansion.options.probe)


def verify_remaining_nodes(expansion: Expansion, plan: Plan, names: Sequence[str] | None) -> None:
    """Repeat inconclusive tests. With ``probe=True``, also test the other selected nodes.

    Those other nodes are not cordoned if they fail, because the plan does not list that change.
    """
    run = expansion.run
    repeated = {
        name
        for name in expansion.pod_test.results
        if name not in expansion.errors and _needs_second_test(expansion, name)
    }
    selected = sorted(repeated)
    if expansion.options.probe:
        selected += _select_other_nodes(expansion, plan, names)
    if not selected:
        return
    run.progress("", "probe", f"starting a test Pod on {format_first_names(selected)}")
    run.lock.check()
    expansion.pod_test.start_new_round()
    optional = {name for name in selected if _is_optional(expansion, name)}
    results = expansion.pod_test.test_nodes(selected, run.stoppable_clock, optional)
    expansion.pod_test.results.update(results)
    expansion.pod_test.announce_passed(run.progress, results)
    for name, error in results.items():
        if error is None:
            continue
        if name in repeated and _must_hold(expansion, name, error):
            expansion.errors[name] = _build_failure(expansion, name, error, is_held=True)
        elif expansion.options.probe and error.code == "probe-inconclusive":
            # Callers of probe=True rely on one code for a test that did not pass.
            expansion.errors[name] = _build_failure(expansion, name, error, is_held=False)
        elif expansion.options.probe:
            expansion.errors[name] = error
    for name in sorted(repeated):
        error = results[name]
        if error and _must_hold(expansion, name, error):
            run_task(_hold(expansion, name), run.clock)
            expansion.states[name] = describe_final_state(run, expansion.plans[name].node)
        else:
            run_task(_annotate(expansion, name, None), run.clock)


def _select_other_nodes(expansion: Expansion, plan: Plan, names: Sequence[str] | None) -> list[str]:
    """Return the selected nodes that are healthy and schedulable, and have not been tested."""
    candidates = {*plan.unchanged, *(node_plan.name for node_plan in plan.nodes)}
    candidates -= {*expansion.errors, *expansion.skipped, *expansion.pod_test.results}
    cordoned = {get_name(node_obj) for node_obj in expansion.run.cluster.kube.cordoned_nodes()}
    for name in sorted(candidates & cordoned):
        message = "is cordoned, so probe=True runs no Pod there"
        expansion.notes.append(Notice("probe-skipped", message, name, f"{name} "))
    candidates -= cordoned
    return [node.name for node in expansion.settings.select_nodes(names) if node.name in candidates]


def list_untested(expansion: Expansion, plan: Plan) -> list[Notice]:
    """Return the report's entries for the tests that did not run or were inconclusive."""
    if not expansion.pod_test.results:
        # A failed node may have no Node.
        nodes = plan.without({*expansion.errors, *expansion.skipped}).nodes
        note = describe_untested([each.name for each in nodes])
        return [] if expansion.options.probe or plan.is_empty else [note]
    names_by_reason: dict[Hint, list[str]] = {}
    for name, error in expansion.pod_test.results.items():
        if error and not is_node_at_fault(error):
            names_by_reason.setdefault(join_hints([error.summary, error.hint]), []).append(name)
    untested = expansion.pod_test.list_gaps()
    for reason, names in names_by_reason.items():
        # A repeated run does not test a node that is in service.
        command = build_test_command(names)
        subject = f"whether Pods work on {format_first_names(names)}: "
        untested.append(to_notice(Hint(subject, reason, "; to test again: ", command)))
    return untested


def mark_pending(expansion: Expansion, name: str) -> Task[None]:
    """Record on the Node that it has to be tested, without overwriting a failure."""
    yield from _read_earlier_failure(expansion, name)
    if name not in expansion.pod_test.earlier_failures:
        yield from _annotate(expansion, name, "true")


def _read_earlier_failure(expansion: Expansion, name: str) -> Task[None]:
    def read() -> None:
        if has_failed_pod_test(expansion.run.cluster.kube.node(name) or {}):
            expansion.pod_test.earlier_failures.add(name)

    if expansion.plans[name].is_deployed:
        wait = Wait("the API to return the Node", cordons.WRITE_TIMEOUT_S, hint=RETRY_HINT)
        yield from retry(wait, read, expansion.run.clock)


def _hold(expansion: Expansion, name: str) -> Task[None]:
    """Keep a node that has failed the test out of service."""
    yield from _annotate(expansion, name, POD_TEST_FAILED)
    yield from cordons.hold(expansion, name)


def _annotate(expansion: Expansion, name: str, value: str | None) -> Task[None]:
    patch = {"metadata": {"annotations": {POD_TEST_ANNOTATION: value}}}
    update = partial(expansion.run.cluster.kube.merge_patch_node, name, patch)
    expansion.run.lock.check()
    wait = Wait("the API to update the Node", cordons.WRITE_TIMEOUT_S, hint=RETRY_HINT)
    yield from retry(wait, update, expansion.run.clock)
