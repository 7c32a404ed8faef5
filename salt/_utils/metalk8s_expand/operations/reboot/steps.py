"""The steps that reboot a node. ``REBOOT_STEPS``, at the end, has their order."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import islice
from typing import Any, TypeVar

from metalk8s_expand.cluster.health import pod_network, verification
from metalk8s_expand.cluster.hosts import boots
from metalk8s_expand.cluster.nodes import cordon, health
from metalk8s_expand.cluster.nodes.heartbeats import HeartbeatWatch, watch_kubelet
from metalk8s_expand.cluster.workloads import eviction
from metalk8s_expand.cluster.workloads.drain_rules import format_pod_name
from metalk8s_expand.cluster.workloads.loss_rules import Consent, Departure
from metalk8s_expand.cluster.workloads.prediction import PERSISTENT_VOLUMES
from metalk8s_expand.cluster.workloads.readiness import MIN_READY_S
from metalk8s_expand.deployments.cluster_wide.stale_proxies import has_succeeded
from metalk8s_expand.operations.drain import POLL_INTERVAL_S, Drain
from metalk8s_expand.operations.pod_test.routes import BgpStartup
from metalk8s_expand.operations.pod_test.runner import PodTest, PodTestImages, is_node_at_fault
from metalk8s_expand.operations.preflight.next_boot import NextBootCheck
from metalk8s_expand.operations.reboot import baseline, guards
from metalk8s_expand.operations.reboot.plan import NodeRebootPlan, RebootPlan
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform import errors
from metalk8s_expand.platform.clock import Task, Wait, poll_problems, retry
from metalk8s_expand.platform.kubernetes.objects import get_uid
from metalk8s_expand.platform.messages import Command, Hint, Notice, label_with_node, to_notice
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.sanitize import sanitize_json
from metalk8s_expand.runs.down_nodes import SHUTDOWN_TIMEOUT_S, find_down
from metalk8s_expand.runs.journal.record import NodeBaseline
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.options import collect_arguments
from metalk8s_expand.runs.orphaned_jobs import JobWatch
from metalk8s_expand.runs.output.lines import NOTHING_TO_DO
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.steps import Step, StepName

Result = TypeVar("Result")

# How long a failing check or request is repeated.
CHECK_TIMEOUT_S = 30.0
# A query blocks for seconds if the minion is busy or down.
MINION_INTERVAL_S = 20.0
LIST_INHIBITORS = Command("systemd-inhibit --list")
RETRY_HINT = "fix the cause, and run the same command again"


@dataclass
class RebootBatch(Operation):
    plan: RebootPlan = field(kw_only=True)
    active: dict[str, NodeRebootPlan] = field(default_factory=dict)
    done: list[str] = field(default_factory=list)
    patched: list[str] = field(default_factory=list)
    rebooted: list[str] = field(default_factory=list)
    _sizes: dict[str, int] = field(default_factory=dict, init=False)

    @cached_property
    def boot_check(self) -> NextBootCheck:
        return NextBootCheck(self.run.cluster, self.settings, [n.node for n in self.plan.nodes])

    @cached_property
    def pod_test(self) -> PodTest:
        images = PodTestImages(self.run.cluster, self.settings)
        return PodTest(self.run.cluster, images.select, self.run.clock, deletes_leftovers=True)

    @cached_property
    def volumes(self) -> baseline.LocalVolumes:
        volumes: list[Any] = self.run.cluster.kube.list_all(PERSISTENT_VOLUMES)
        return baseline.LocalVolumes(volumes)

    def estimate_bytes(self, node: NodeRebootPlan) -> int:
        """Return how much larger the journal is while the node is in progress."""
        if node.name not in self._sizes:
            with self.run.keep_alive():
                pods = self.run.cluster.kube.list_cached_pods(node.name)
                self._sizes[node.name] = baseline.estimate_bytes(node.node, pods, self.volumes)
        return self._sizes[node.name] + len(self.plan.request.options.accept_loss or "")


class Reboot:
    """The state of one node's reboot. Every step receives it."""

    def __init__(self, batch: RebootBatch, plan: NodeRebootPlan) -> None:
        self.batch, self.plan = batch, plan
        self.run, self.kube, self.name = batch.run, batch.run.cluster.kube, plan.name
        self.options = batch.plan.request.options
        arguments = collect_arguments(self.options, wait_s=0, confirm=False)
        self.record = replace(plan.record, arguments=arguments)
        # As the minion has last reported it.
        self.boot = boots.Boot("", is_ending=False, is_inhibited=False)
        # Created before the boot, so that the verification need not wait for another renewal.
        self.kubelet: HeartbeatWatch | None = None
        self.drain = Drain(
            self.run,
            Departure(plan.node, (), returns=True),
            self.run.workloads.limit(Consent(self.options.accept_loss), self.name),
            self.options.drain_timeout_s,
            Command(f"kubectl uncordon {self.name}"),
            lambda: list(batch.plan.all_nodes.values()),
        )

    @property
    def is_rebooted(self) -> bool:
        return self.record.boot_id not in ("", self.boot.id)

    def save(self, **changes: Any) -> None:
        self.record = replace(self.record, since=self.run.clock.now(), **changes)
        self.run.journal.update(self.name, reboot=self.record)
        self.run.journal.save()

    def call(self, request: Callable[[], Result], what: str = "the API") -> Task[Result]:
        """Repeat a request for a while. An API server may be restarting."""

        def attempt() -> Result:
            with self.run.keep_alive():
                return request()

        wait = Wait(what, CHECK_TIMEOUT_S, hint=RETRY_HINT, error=errors.UnreachableError)
        return retry(replace(wait, node=self.name), attempt, self.run.clock)

    def wait(self, step: StepName, wait: Wait, find: Callable[[], Sequence[Notice]]) -> Task[float]:
        notice = WaitNotice(self.run.progress, self.run.clock, self.name, step)
        wait = replace(wait, interval=POLL_INTERVAL_S, node=self.name, hint=wait.hint or RETRY_HINT)
        return poll_problems(wait, notice.watch(find), self.run.clock)


def guard(reboot: Reboot, step: StepName = StepName.GUARD) -> Task[str]:
    run, batch = reboot.run, reboot.batch
    if job := run.busy.get(reboot.name):
        message = f"a job of an earlier run is still running: {job}"
        hint = "wait, and repeat the command"
        raise errors.LockedError(message, code="earlier-job-running", hint=hint)
    what = "the rest of the cluster to work without it"
    wait = Wait(what, CHECK_TIMEOUT_S, error=errors.QuorumError, code="reboot-unsafe")
    down = yield from reboot.call(partial(find_down, reboot.kube, run.journal.record))
    find = partial(guards.find_cluster_problems, run.cluster, batch.plan.etcd_nodes)
    # An etcd leader hands over at the last moment, because it could be elected again.
    mover = None if step is StepName.GUARD else run
    yield from reboot.wait(step, wait, partial(find, reboot.plan.node, down, batch.active, mover))
    return "the rest of the cluster works without it"


def record_baseline(reboot: Reboot) -> Task[str]:
    batch, node = reboot.batch, reboot.plan.node
    found = yield from reboot.call(lambda: baseline.read_baseline(batch.run, node, batch.volumes))
    passes = None
    if health.is_ready(node):
        error = yield from batch.pod_test.test_node(reboot.name, is_optional=True)
        passes = None if error and not is_node_at_fault(error) else not error
        if error:
            note = Hint("it need not pass the Pod test, because before the run ", error.summary)
            batch.notes.append(label_with_node("probe-skipped", reboot.name, note))
    reboot.save(baseline=replace(found, passes_pod_test=passes))
    return "recorded"


def cordon_node(reboot: Reboot) -> Task[str]:
    request = partial(node_registration.cordon, reboot.kube, reboot.name, reboot.record.uid)
    return "cordoned" if (yield from reboot.call(request)) else NOTHING_TO_DO


def drain_node(reboot: Reboot) -> Task[str]:
    drain, kube, name = reboot.drain, reboot.kube, reboot.name
    yield from reboot.call(partial(_ensure_cordoned, reboot))
    summaries = []
    if reboot.plan.staying:
        # They go last: their outage starts with it, and would use up budgets that the others need.
        drain.must_leave = lambda pod: format_pod_name(pod) not in reboot.plan.staying
        summaries.append((yield from drain.evict()))
        drain.must_leave = lambda pod: True
    summaries.append((yield from drain.evict()))

    def find_volumes() -> list[Notice]:
        status: Mapping[str, Any] = (kube.node(name) or {}).get("status") or {}
        return [to_notice("its kubelet still uses a volume")] if status.get("volumesInUse") else []

    # A volume can only move once the kubelet has reported it unmounted. A DaemonSet's never is.
    with suppress(errors.DeadlineError):
        yield from reboot.wait(StepName.DRAIN, Wait("its volumes", CHECK_TIMEOUT_S), find_volumes)
    return ", then ".join(summaries)


def apply_state(reboot: Reboot) -> Task[str]:
    run, name, sls = reboot.run, reboot.name, reboot.options.sls
    yield from _wait_for_host(reboot, StepName.PATCH)
    # The state may reboot the host itself. That counts, unless the host is to be powered off.
    old_id = reboot.boot.id
    reboot.save(boot_id="" if reboot.options.power_off else old_id, ending_boot_id=old_id)
    arguments = [sls, {"__kwarg__": True, "saltenv": reboot.plan.saltenv}]
    watch, query_at = JobWatch(run), run.clock.monotonic() + MINION_INTERVAL_S

    def find_problems() -> list[Notice]:
        nonlocal query_at
        if job.read_first_returns():
            return []
        if run.clock.monotonic() >= query_at:
            if not watch.query([name]) and not watch.unresponsive:
                return []
            query_at = run.clock.monotonic() + MINION_INTERVAL_S
        return [_explain_silence(reboot) if watch.unresponsive else to_notice("it is running")]

    wait = Wait(f"the state {sls}", reboot.batch.settings.deploy_timeout)
    try:
        yield from _prepare_shutdown(reboot, StepName.PATCH)
        job = run.cluster.minions(resends=False).start_job([name], "state.sls", arguments)
        with closing(job):
            reboot.batch.jobs[name, StepName.PATCH] = job.get_id()
            yield from reboot.wait(StepName.PATCH, wait, find_problems)
            if not has_succeeded(job.read_first_returns().get(name)):
                yield from _wait_for_host(reboot, StepName.PATCH)
            result = sanitize_json(job.read_first_returns().get(name))
    except errors.ExpandError as error:
        # Unless the host has gone down, a later boot is not the work of the state.
        if not watch.unresponsive and error.code != "boot-timeout":
            reboot.save(boot_id="")
        raise
    is_cut_short = reboot.boot.id != old_id and orchestration_result.was_cut_short(result)
    if not is_cut_short and not has_succeeded(result):
        reboot.save(boot_id="")
        failures = list(orchestration_result.find_minion_failures({name: result}))
        problems = orchestration_result.truncate_failures(failures)
        message = f"the state {sls} has failed"
        raise errors.DeployError(message, code="sls-failed", problems=problems, hint=RETRY_HINT)
    reboot.batch.patched.append(name)
    return f"{sls} applied until the host rebooted" if is_cut_short else f"{sls} applied"


def check_next_boot(reboot: Reboot) -> Task[str]:
    # The state may have left a timer that reboots the host during the first attempt.
    for tolerated in ([errors.UnreachableError], []):
        yield from _wait_for_host(reboot, StepName.PREFLIGHT)
        if reboot.is_rebooted:
            return NOTHING_TO_DO
        with suppress(*tolerated):
            failures, unknowns = yield from reboot.call(
                lambda: reboot.batch.boot_check.run(reboot.name), "the facts of its host"
            )
            break
    reboot.batch.notes += unknowns
    if failures:
        message = "its kubelet may not work after a reboot, so the host was not rebooted"
        raise errors.PreflightError(message, problems=failures, hint=RETRY_HINT)
    return "the kubelet will start again"


def reboot_host(reboot: Reboot) -> Task[str]:
    run, name, options = reboot.run, reboot.name, reboot.options
    reason, output = "the host had begun to shut down", ""
    patched = "patched and " if options.sls else ""
    reboot.kubelet = yield from reboot.call(partial(watch_kubelet, reboot.kube, name))
    yield from _wait_for_host(reboot, StepName.REBOOT)
    if not (reboot.is_rebooted or reboot.plan.is_rebooted):
        if options.if_needed:
            ask = partial(boots.read_needs, run.cluster.minions(), [name])
            if not (reason := (yield from reboot.call(ask)).get(name, "")):
                note = f"it was {patched}not rebooted, as it needs no reboot"
                reboot.batch.notes.append(label_with_node("node-not-rebooted", name, note))
                return "no reboot is needed"
        reboot.save(boot_id=reboot.boot.id, ending_boot_id=reboot.boot.id)
        minions, output = run.cluster.minions(resends=False), boots.INHIBITED
        while output == boots.INHIBITED and not reboot.is_rebooted:
            yield from _prepare_shutdown(reboot, StepName.REBOOT)
            output = boots.request_shutdown(minions, name, reboot.boot, options.power_off)
            if output == boots.INHIBITED:
                yield from _wait_for_host(reboot, StepName.REBOOT)
        message = "powering the host off; the run goes on once you have started it again"
        run.progress(name, StepName.REBOOT, message if options.power_off else "rebooting the host")
        with reboot.batch.attempt(f"the eviction of the network monitor of {name}"):
            _evict_monitor(reboot)
        yield from _wait_for_host(reboot, StepName.REBOOT, is_told=True)
    if not reboot.is_rebooted:
        message = f"the host has not rebooted: {output or 'its minion gave no reason'}"
        raise errors.DeployError(message, code="reboot-failed", hint=RETRY_HINT)
    reboot.batch.rebooted.append(name)
    if options.if_needed:
        note = f"it was {patched}rebooted: {reason}"
        reboot.batch.notes.append(label_with_node("node-rebooted", name, note))
    return "host is back"


def _prepare_shutdown(reboot: Reboot, step: StepName) -> Task[None]:
    """An earlier step may have taken long, so every condition is checked again."""
    if (yield from reboot.call(reboot.drain.has_new_pods)):
        yield from drain_node(reboot)
    yield from reboot.call(partial(_ensure_cordoned, reboot))
    yield from guard(reboot, step)
    reboot.run.ensure_step_can_start(step)


def _ensure_cordoned(reboot: Reboot) -> None:
    node = reboot.kube.node(reboot.name) or {}
    # Someone else's cordon would keep the staying Pods out, which the plan has not shown.
    owners = set(map(cordon.describe_external_cordon, (node, reboot.plan.node)))
    is_barred = reboot.plan.staying and len(owners) > 1
    if is_barred or not cordon.is_cordoned(node) or get_uid(node) != reboot.record.uid:
        raise errors.ConflictError(
            "its Node was deleted, or its cordon has changed, so the host was not rebooted",
            code="reboot-called-off",
            hint=Hint("to reboot it after all: ", reboot.run.build_command()),
            retry=False,
        )


def _evict_monitor(reboot: Reboot) -> None:
    """It counts as a dead peer until its Node is not Ready, which matters if half are down."""
    ready = filter(health.is_ready, reboot.batch.plan.all_nodes.values())
    if not any(islice(ready, 2 * reboot.options.max_parallel, None)):
        for pod in filter(pod_network.is_monitor, reboot.kube.list_cached_pods(reboot.name)):
            eviction.evict(reboot.kube, pod)


def _wait_for_host(reboot: Reboot, step: StepName, is_told: bool = False) -> Task[float]:
    """Wait until the host is up, and nothing on it is starting or blocking a shutdown."""
    run, name = reboot.run, reboot.name
    started = run.clock.monotonic()
    query_at = started + MINION_INTERVAL_S * is_told
    problems = [to_notice("the host is shutting down")]

    def find_problems() -> list[Notice]:
        nonlocal query_at, problems
        # A kubelet that has started shows when it is worth asking the minion.
        known = ("", reboot.record.boot_id, reboot.boot.id)
        is_known = health.get_boot_id(reboot.kube.node(name) or {}) in known
        if is_known and run.clock.monotonic() < query_at:
            return problems
        with run.keep_alive():
            boot = boots.read_boots(run.cluster.minions(), [name]).get(name)
        query_at = run.clock.monotonic() + MINION_INTERVAL_S
        reboot.boot = boot or reboot.boot
        if not boot:
            problems = [_explain_silence(reboot)]
        elif boot.is_ending:
            problems = [to_notice("the host is shutting down")]
        elif reboot.is_rebooted:
            problems = []
        elif boot.is_inhibited:
            reason = "a program blocks its shutdown; to see which, run there: "
            problems = [Notice("shutdown-inhibited", Hint(reason, LIST_INHIBITORS))]
        else:
            is_early = is_told and run.clock.monotonic() < started + SHUTDOWN_TIMEOUT_S
            problems = [to_notice("the host has not begun to shut down")] if is_early else []
        return problems

    hint = "look at the host's console and at its salt-minion, and run the same command again"
    wait = Wait("the host", reboot.batch.settings.deploy_timeout, hint=hint, code="boot-timeout")
    return reboot.wait(step, wait, find_problems)


def _explain_silence(reboot: Reboot) -> Notice:
    if health.is_ready(reboot.kube.node(reboot.name) or {}):
        return Notice("minion-unreachable", "its minion does not respond")
    return Notice("host-down", "the host is down: neither its minion nor its kubelet responds")


def verify_node(reboot: Reboot) -> Task[str]:
    run, name, pod_test = reboot.run, reboot.name, reboot.batch.pod_test
    # Whoever has uncordoned it accepts the node as it is.
    before = reboot.record.baseline or NodeBaseline(passes_pod_test=False)
    scope = verification.AFTER_REBOOT
    bgp = BgpStartup(reboot.kube, run.clock, pod_test.routes, name, has_failed=lambda peer: False)

    def find_faults() -> Sequence[Notice]:
        if health.get_boot_id(reboot.kube.node(name) or {}) != reboot.boot.id:
            return [Notice("node-not-ready", "its kubelet has not reported this boot", name)]
        return verification.find_node_problems(run.cluster, name, scope, reboot.kubelet)

    def find_regressions() -> Sequence[Notice]:
        with run.keep_alive():
            return list(baseline.find_regressions(run, name, before, reboot.is_rebooted))

    wait = Wait(
        "the node to work as before",
        reboot.options.drain_timeout_s,
        hint=lambda found: verification.choose_hint(name, found) or RETRY_HINT,
        log=verification.LOG_LOCATION,
        error=errors.DeployError,
        code="node-unhealthy",
    )
    accept = Hint("; or, to accept the node as it is, first run: ", reboot.drain.way_back)
    # A peer may go down during the first test, such as another node of this run.
    for is_last in (False, True):
        yield from reboot.wait(StepName.VERIFY, wait, lambda: find_faults() or bgp.explain_wait())
        if before.passes_pod_test is False:
            break
        error = yield from pod_test.test_node(name, is_optional=not before.passes_pod_test)
        # CoreDNS may be waiting for this node.
        is_required = before.passes_pod_test and name not in pod_test.blocked_by_dns
        if not error or not (is_node_at_fault(error) or is_required):
            break
        if is_last:
            hint = Hint(error.hint or RETRY_HINT, accept)
            raise type(error)(error.message, code=error.code, problems=error.problems, hint=hint)
        pod_test.start_new_round()
    wait = replace(wait, timeout=wait.timeout + MIN_READY_S, hint=Hint(RETRY_HINT, accept))
    yield from reboot.wait(StepName.VERIFY, wait, lambda: find_faults() or find_regressions())
    return "works as before"


def uncordon_node(reboot: Reboot) -> Task[str]:
    uncordon = partial(node_registration.uncordon, reboot.kube, reboot.name, keeps_drain=True)
    return "uncordoned" if (yield from reboot.call(uncordon)) else "the cordon is not ours"


def wait_for_workloads(reboot: Reboot) -> Task[str]:
    """This follows the uncordon, which the staying Pods wait for."""
    reboot.drain.must_leave, reboot.drain.way_back = lambda pod: False, ""
    yield from reboot.drain.wait_for_recovery(StepName.RECOVER)
    yield from reboot.call(partial(reboot.drain.save, is_finished=True))
    # It may have been cordoned or down in the plan, and can now take the Pods of the next node.
    if node := (yield from reboot.call(partial(reboot.kube.node, reboot.name))):
        reboot.batch.plan.all_nodes[reboot.name] = node
    reboot.save(baseline=None, arguments={}, is_done=True)
    return "the disturbed workloads are Ready"


# ``NodeRebootPlan.needs`` has their conditions.
REBOOT_STEPS = (
    Step(StepName.GUARD, "check that the cluster works without the node", guard),
    Step(StepName.BASELINE, "record the node's own Pods, volumes and Pod test", record_baseline),
    Step(StepName.CORDON, "cordon the Node", cordon_node),
    Step(StepName.DRAIN, "evict the Pods, and the staying ones last", drain_node),
    Step(StepName.PATCH, "apply the state in sls", apply_state),
    Step(StepName.PREFLIGHT, "check that the kubelet will start again", check_next_boot),
    Step(StepName.REBOOT, "let an etcd leader hand over, and reboot the host once", reboot_host),
    Step(StepName.VERIFY, "wait until what worked before works again", verify_node),
    Step(StepName.UNCORDON, "uncordon the Node, unless the cordon is not ours", uncordon_node),
    Step(StepName.RECOVER, "wait until the evicted workloads are Ready", wait_for_workloads),
)
