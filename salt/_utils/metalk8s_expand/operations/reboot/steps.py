"""The steps that reboot a node. ``REBOOT_STEPS``, at the end, has their order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import NamedTuple, TypeVar

from metalk8s_expand.cluster.hosts import boots
from metalk8s_expand.cluster.nodes import cordon, health, roles
from metalk8s_expand.cluster.nodes.heartbeats import HeartbeatWatch, watch_kubelet
from metalk8s_expand.cluster.workloads import drain_rules, staying_pods
from metalk8s_expand.cluster.workloads.blocked_pods import Cause
from metalk8s_expand.cluster.workloads.loss_rules import (
    Consent,
    Departure,
    Loss,
    LossKey,
    describe_losses,
)
from metalk8s_expand.deployments.cluster_wide.stale_proxies import has_succeeded
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.operations.preflight.next_boot import NextBootCheck
from metalk8s_expand.operations.reboot.plan import (
    NodeRebootPlan,
    RebootPlan,
    connect_to_etcd,
    find_cluster_problems,
)
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform.clock import NEXT_TURN, Pending, Task, Wait, poll_problems, retry
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    ExpandError,
    LockedError,
    PreflightError,
    QuorumError,
    StoppedError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject, get_taints, get_uid
from metalk8s_expand.platform.messages import Command, Hint, Problem, to_problem
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.runs import leadership
from metalk8s_expand.runs.drain import POLL_INTERVAL_S, Drain
from metalk8s_expand.runs.journal.record import RebootRecord
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.orphaned_jobs import JobWatch
from metalk8s_expand.runs.output.lines import NOTHING_TO_DO
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.steps import Step, StepName

Result = TypeVar("Result")

# How long a failing check or request is repeated.
CHECK_TIMEOUT_S = 30.0
# A minion that still responds after this time is not shutting down.
SHUTDOWN_TIMEOUT_S = 120.0
# A query blocks for seconds if the minion is busy or down.
MINION_INTERVAL_S = 20.0
RETRY_HINT = "fix the cause, and run the same command again"


@dataclass(frozen=True)
class _RebootConsent(Consent):
    """Every reboot leaves workloads short for a while, so only those in the plan are given up."""

    planned: frozenset[LossKey] = frozenset()

    def covers(self, loss: Loss) -> bool:
        is_shortage = loss.wait is not None and loss.wait.cause is Cause.REPLICA
        return super().covers(loss) and (not is_shortage or loss.key in self.planned)


class _Claim(NamedTuple):
    """The workloads and disruption budgets of a node's Pods."""

    of_all_pods: set[str]
    of_staying_pods: set[str]

    def conflicts_with(self, other: _Claim) -> bool:
        return bool(
            self.of_all_pods & other.of_staying_pods or self.of_staying_pods & other.of_all_pods
        )


@dataclass
class RebootBatch(Operation):
    plan: RebootPlan = field(kw_only=True)
    # By node in progress.
    claims: dict[str, _Claim] = field(default_factory=dict)
    done: list[str] = field(default_factory=list)

    @cached_property
    def boot_check(self) -> NextBootCheck:
        return NextBootCheck(self.run.cluster, self.settings, [n.node for n in self.plan.nodes])


class Reboot:
    """The state of one node's reboot. Every step receives it."""

    def __init__(self, batch: RebootBatch, plan: NodeRebootPlan) -> None:
        self.batch, self.plan = batch, plan
        self.run, self.kube, self.name = batch.run, batch.run.cluster.kube, plan.name
        self.options = batch.plan.request.options
        self.record = plan.record
        self.new_boot_id = ""
        # Created early, so that the verification need not wait for another renewal.
        self.kubelet: HeartbeatWatch | None = None
        self._stays: dict[str, bool] = {}
        planned = frozenset(loss.key for loss in batch.plan.accepted_losses)
        self.drain = Drain(
            self.run,
            Departure(plan.node, (), returns=True),
            _RebootConsent(
                self.options.accept_loss,
                approved=planned if self.options.plan else None,
                planned=planned,
            ),
            self.options.drain_timeout_s,
            Command(f"kubectl uncordon {self.name}"),
            lambda: (),
            must_leave=lambda pod: (
                not (drain_rules.has_finished(pod) or self.select_staying([pod]))
            ),
        )

    def list_pods(self) -> list[PodObject]:
        return self.kube.list_node_pods(self.name)

    def extend_tolerations(self, is_extended: bool) -> None:
        pods = staying_pods.select_movable(self.list_pods())
        with self.run.keep_alive():
            staying_pods.extend_tolerations(self.kube, pods, is_extended)

    def select_staying(self, pods: Sequence[PodObject]) -> list[PodObject]:
        """Each Pod is judged once. The plan's Nodes will do: any Pod can return to this one."""
        if new := [pod for pod in pods if get_uid(pod) not in self._stays]:
            nodes = self.batch.plan.all_nodes
            others = [nodes[name] for name in nodes if name not in self.batch.claims]
            with self.run.keep_alive():
                split = staying_pods.split_pods(
                    self.kube, self.plan.node, new, others, self.run.base_clock
                )
            self._stays |= {get_uid(pod): pod in split.staying for pod in new}
        return [pod for pod in pods if self._stays[get_uid(pod)]]

    def call(self, request: Callable[[], Result | Pending], what: str = "the API") -> Task[Result]:
        """Repeat a request for a while. An API server may be restarting."""
        wait = Wait(what, CHECK_TIMEOUT_S, node=self.name, hint=RETRY_HINT, error=UnreachableError)
        return retry(wait, request, self.run.clock)

    def wait(
        self, step: StepName, wait: Wait, find: Callable[[], Sequence[Problem]]
    ) -> Task[float]:
        def find_unless_stopped() -> Sequence[Problem]:
            self.run.ensure_not_stopped()
            return find()

        notice = WaitNotice(self.run.progress, self.run.clock, self.name, step)
        wait = replace(wait, interval=POLL_INTERVAL_S, node=self.name, hint=wait.hint or RETRY_HINT)
        return poll_problems(wait, notice.watch(find_unless_stopped), self.run.clock)


def guard(reboot: Reboot, step: StepName = StepName.GUARD) -> Task[str]:
    if job := reboot.run.busy.get(reboot.name):
        message = f"a job of an earlier run is still running: {job}"
        raise LockedError(message, code="earlier-job-running", hint="wait, and repeat the command")
    what = "the rest of the cluster to work without it"
    wait = Wait(what, CHECK_TIMEOUT_S, error=QuorumError, code="reboot-unsafe")
    # Its member may have won an election since it handed over.
    run = reboot.run if step is StepName.REBOOT else None
    find = partial(
        find_cluster_problems, reboot.run.cluster, reboot.batch.plan, reboot.plan.node, run
    )
    yield from reboot.wait(step, wait, find)
    return "the rest of the cluster works without it"


def cordon_node(reboot: Reboot) -> Task[str]:
    is_new = yield from reboot.call(partial(node_registration.cordon, reboot.kube, reboot.name))
    return "cordoned" if is_new else NOTHING_TO_DO


def drain_node(reboot: Reboot) -> Task[str]:
    yield from reboot.call(partial(_ensure_cordoned, reboot))
    yield from _claim_workloads(reboot)
    return (yield from reboot.drain.evict())


def _claim_workloads(reboot: Reboot) -> Task[None]:
    """A Pod that is down with its host looks Ready for a minute, so budgets cannot protect it."""
    claims = reboot.batch.claims

    def name_claims(pods: Sequence[PodObject]) -> set[str]:
        budgets = {get_uid(budget) for _, budget in staying_pods.match_budgets(reboot.kube, pods)}
        return budgets | {str(drain_rules.get_workload(pod)) for pod in pods}

    def read_claim() -> _Claim:
        pods = staying_pods.select_movable(reboot.list_pods())
        return _Claim(name_claims(pods), name_claims(reboot.select_staying(pods)))

    claim = yield from reboot.call(read_claim)
    while any(map(claim.conflicts_with, claims.values())):
        yield NEXT_TURN
    if reboot.batch.errors:
        raise StoppedError("it was not drained, because another node has failed", hint=RETRY_HINT)
    claims[reboot.name] = claim


def wait_for_budgets(reboot: Reboot, step: StepName = StepName.BUDGETS) -> Task[str]:
    """Wait until the budgets of the Pods that stay let them go down."""
    run, drain, kube = reboot.run, reboot.drain, reboot.kube
    if (yield from reboot.call(drain.has_new_pods)):
        yield from drain.evict()

    def find_problems() -> list[Problem]:
        pods = staying_pods.select_movable(reboot.list_pods())
        if problems := staying_pods.find_budget_problems(kube, pods):
            return problems
        with run.keep_alive():
            run.workloads.add_baselines(kube, reboot.name, drain.disturbance, pods, run.base_clock)
        drain.save()
        return []

    what = "the disruption budgets of the Pods that stay"
    yield from reboot.wait(step, Wait(what, drain.timeout_s, code="drain-timeout"), find_problems)
    return "their budgets allow it"


def apply_state(reboot: Reboot) -> Task[str]:
    run, name, sls = reboot.run, reboot.name, reboot.options.sls
    # The state may restart etcd or the API server.
    yield from guard(reboot, StepName.PATCH)
    run.ensure_step_can_start(StepName.PATCH)
    minions = run.cluster.minions(resends=False)
    arguments = [sls, {"__kwarg__": True, "saltenv": reboot.plan.saltenv}]
    job, returns = minions.send_job([name], "state.sls", arguments, POLL_INTERVAL_S)
    reboot.batch.jobs[name, StepName.PATCH] = job
    watch, query_at = JobWatch(run), run.clock.monotonic() + MINION_INTERVAL_S

    def attempt() -> Pending | None:
        nonlocal query_at
        has_ended = False
        if run.clock.monotonic() >= query_at:
            has_ended = not watch.query([name]) and not watch.unresponsive
            query_at = run.clock.monotonic() + MINION_INTERVAL_S
        returns.update(minions.read_returns(job))
        return (
            None if returns or has_ended else Pending([to_problem(f"job {job} has not returned")])
        )

    timeout_s = reboot.batch.settings.deploy_timeout
    wait = Wait(f"the state {sls}", timeout_s, POLL_INTERVAL_S, name, RETRY_HINT)
    yield from retry(wait, attempt, run.clock)
    if not has_succeeded(result := returns.get(name)):
        failures = list(orchestration_result.find_minion_failures({name: result}))
        raise DeployError(
            f"the state {sls} has failed, so the host was not rebooted",
            code="sls-failed",
            problems=orchestration_result.truncate_failures(failures),
            hint=RETRY_HINT,
        )
    return f"{sls} applied"


def check_next_boot(reboot: Reboot) -> Task[str]:
    def check() -> tuple[list[Problem], list[Problem]]:
        with reboot.run.keep_alive():
            return reboot.batch.boot_check.run(reboot.name)

    failures, unknowns = yield from reboot.call(check, "the facts of its host")
    reboot.batch.notes += unknowns
    if failures:
        message = "its kubelet may not work after a reboot, so the host was not rebooted"
        raise PreflightError(message, problems=failures, hint=RETRY_HINT)
    return "the kubelet will start again"


def transfer_leadership(reboot: Reboot) -> Task[str]:
    connect = partial(connect_to_etcd, reboot.run.cluster, reboot.batch.plan, reboot.plan.node)
    etcd, find_member = yield from reboot.call(connect)
    return (yield from leadership.hand_over(reboot.run, reboot.name, etcd, find_member))


def reboot_host(reboot: Reboot) -> Task[str]:
    run, name = reboot.run, reboot.name
    reboot.kubelet = yield from reboot.call(partial(watch_kubelet, reboot.kube, name))
    output = "" if reboot.plan.is_rebooted else (yield from _request_reboot(reboot))
    assert reboot.record
    old_id, started = reboot.record.boot_id, run.clock.monotonic()
    query_at = started if output else started + MINION_INTERVAL_S

    def find_problems() -> list[Problem]:
        nonlocal query_at
        # A kubelet that has started shows when it is worth asking the minion.
        is_reported = health.get_boot_id(reboot.kube.node(name) or {}) != old_id
        if is_reported or run.clock.monotonic() >= query_at:
            with run.keep_alive():
                boot_id = boots.read_boot_ids(run.cluster.minions(), [name]).get(name)
            query_at = run.clock.monotonic() + MINION_INTERVAL_S
            if boot_id not in (None, old_id):
                reboot.new_boot_id = str(boot_id)
                return []
            if boot_id and run.clock.monotonic() > started + SHUTDOWN_TIMEOUT_S:
                reboot.extend_tolerations(False)
                message = f"the host has not rebooted: {output or 'its minion gave no reason'}"
                raise DeployError(message, code="reboot-failed", hint=RETRY_HINT, retry=False)
        return [to_problem("its minion has not responded since a new boot")]

    hint = "look at the host's console and at its salt-minion, and run the same command again"
    wait = Wait("the host to boot", reboot.batch.settings.deploy_timeout, code="boot-timeout")
    yield from reboot.wait(StepName.REBOOT, replace(wait, hint=hint), find_problems)
    return f"new boot ID {reboot.new_boot_id}"


def _request_reboot(reboot: Reboot) -> Task[str]:
    """The operator's state may have taken long, so every condition is checked again."""
    run, name, node = reboot.run, reboot.name, reboot.plan.node

    def read_boot_id() -> str | Pending:
        boot_id = boots.read_boot_ids(run.cluster.minions(), [name]).get(name)
        return boot_id or Pending([to_problem("its minion does not respond")])

    earlier = reboot.record
    boot_id = earlier.boot_id if earlier else (yield from reboot.call(read_boot_id, "its boot ID"))
    yield from wait_for_budgets(reboot, StepName.REBOOT)
    pods = yield from reboot.call(reboot.list_pods)
    reboot.record = RebootRecord(
        earlier.requests if earlier else (reboot.batch.plan.request.key,),
        run.clock.now(),
        get_uid(node),
        reboot.options.sls or (earlier.sls if earlier else ""),
        boot_id,
        staying_pods.identify_containers(pods),
        staying_pods.name_pods_at_risk(name, pods),
    )
    run.journal.update(name, reboot=reboot.record)
    run.journal.save()
    try:
        yield from reboot.call(partial(reboot.extend_tolerations, True))
        yield from reboot.call(partial(_ensure_cordoned, reboot))
        yield from guard(reboot, StepName.REBOOT)
        run.ensure_step_can_start(StepName.REBOOT)
    except ExpandError:
        with suppress(ExpandError):
            reboot.extend_tolerations(False)
        raise
    return boots.request_reboot(run.cluster.minions(resends=False), name, boot_id)


def _ensure_cordoned(reboot: Reboot) -> None:
    node = reboot.kube.node(reboot.name) or {}
    if not cordon.is_cordoned(node) or get_uid(node) != get_uid(reboot.plan.node):
        raise ConflictError(
            "its Node was uncordoned or deleted, so the host was not rebooted",
            code="reboot-called-off",
            hint=Hint("to reboot it after all: ", reboot.run.build_command()),
            retry=False,
        )


def verify_node(reboot: Reboot) -> Task[str]:
    run, name, drain = reboot.run, reboot.name, reboot.drain
    down: list[Loss] = []

    def find_problems() -> list[Problem]:
        nonlocal down
        assert reboot.record
        down = []
        node: NodeObject = reboot.kube.node(name) or {}
        if health.get_boot_id(node) != reboot.new_boot_id:
            return [
                Problem("node-not-ready", "its kubelet has not reported since the reboot", name)
            ]
        scope = verification.AFTER_REBOOT
        if problems := verification.find_node_problems(run.cluster, name, scope, reboot.kubelet):
            return problems
        if any(taint["key"] in staying_pods.OUTAGE_TAINTS for taint in get_taints(node)):
            return [to_problem("its Node still has the taint of its outage")]
        pods = reboot.list_pods()
        losses = staying_pods.find_unrestarted(name, pods, reboot.record.containers)
        down = [loss for loss in losses if not drain.consent.covers(loss)]
        return describe_losses(down)

    wait = Wait(
        "the node and its Pods to work again",
        drain.timeout_s,
        hint=lambda found: (
            drain.advise(down) or verification.choose_hint(name, found) or RETRY_HINT
        ),
        log=verification.LOG_LOCATION,
        error=DeployError,
        code="node-unhealthy",
    )
    yield from reboot.wait(StepName.VERIFY, wait, find_problems)
    yield from reboot.call(partial(reboot.extend_tolerations, False))
    _report_lost_pods(reboot, (yield from reboot.call(reboot.list_pods)))
    return "healthy"


def _report_lost_pods(reboot: Reboot, pods: Sequence[PodObject]) -> None:
    """Nothing brings them back, so this only stops one run, before more nodes lose theirs."""
    record = reboot.record
    assert record
    kept = {get_uid(pod) for pod in pods if (pod.get("status") or {}).get("phase") != "Failed"}
    reboot.record = replace(record, pods_at_risk={})
    if lost := [name for uid, name in record.pods_at_risk.items() if uid not in kept]:
        reboot.run.journal.update(reboot.name, reboot=reboot.record)
        raise DeployError(
            "Pods that were to stay have been deleted or have failed, with any data in them",
            code="staying-pods-lost",
            problems=[to_problem(f"Pod {name}") for name in lost],
            hint="find out why in their events; then run the same command again to go on",
        )


def uncordon_node(reboot: Reboot) -> Task[str]:
    uncordon = partial(node_registration.uncordon, reboot.kube, reboot.name, keeps_drain=True)
    return "uncordoned" if (yield from reboot.call(uncordon)) else "the cordon is not ours"


def wait_for_workloads(reboot: Reboot) -> Task[str]:
    """This follows the uncordon, because an evicted Pod may find no other node after all."""
    run, name, drain = reboot.run, reboot.name, reboot.drain
    drain.must_leave = lambda pod: False
    try:
        yield from drain.wait_for_recovery(StepName.RECOVER)
    except DeadlineError:
        with suppress(UnreachableError):
            node_registration.cordon(reboot.kube, name, keeps_drain=True)
        raise
    yield from reboot.call(partial(drain.save, is_finished=True))
    # It may have been cordoned or down in the plan, and can now take the Pods of the next node.
    if node := (yield from reboot.call(partial(reboot.kube.node, name))):
        reboot.batch.plan.all_nodes[name] = node
    assert reboot.record
    done = replace(reboot.record, since=run.clock.now(), containers={}, is_done=True)
    run.journal.update(name, reboot=done)
    run.journal.save()
    return "the disturbed workloads are Ready"


def _before_reboot(
    name: StepName,
    run: Callable[[Reboot], Task[str]],
    action: str,
    applies: Callable[[NodeRebootPlan], object] = lambda node: True,
) -> Step:
    return Step(name, action, run, lambda n: action if applies(n) and not n.is_rebooted else None)


def _always(name: StepName, run: Callable[[Reboot], Task[str]], action: str) -> Step:
    return Step(name, action, run, lambda node: action)


REBOOT_STEPS = (
    _before_reboot(StepName.GUARD, guard, "check that etcd and the API work without the node"),
    _before_reboot(StepName.CORDON, cordon_node, "cordon the Node"),
    _before_reboot(StepName.DRAIN, drain_node, "evict the Pods that can move without a loss"),
    _before_reboot(
        StepName.BUDGETS, wait_for_budgets, "wait for the budgets of the Pods that stay"
    ),
    _before_reboot(StepName.PATCH, apply_state, "apply the state in sls", lambda n: n.saltenv),
    _before_reboot(StepName.PREFLIGHT, check_next_boot, "check that the kubelet will start again"),
    _before_reboot(
        StepName.LEADERSHIP,
        transfer_leadership,
        "hand over etcd's leadership, if it leads",
        lambda node: roles.ETCD in node.roles,
    ),
    _always(StepName.REBOOT, reboot_host, "reboot the host once, and wait for a new boot ID"),
    _always(StepName.VERIFY, verify_node, "wait until the node and the Pods on it work"),
    _always(StepName.UNCORDON, uncordon_node, "uncordon the Node, unless the cordon is not ours"),
    _always(StepName.RECOVER, wait_for_workloads, "wait until the disturbed workloads are Ready"),
)
