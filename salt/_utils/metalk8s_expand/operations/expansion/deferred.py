"""Check DaemonSet Pods and restart CoreDNS after nodes have been deployed.

A run skips the disruptive states that ``Adjustments`` names, and this module does their work
afterwards, as "deferred work". The journal lists that work before the deployment starts, so that a
later run can finish it if this one is interrupted.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.workloads.eviction import evict
from metalk8s_expand.deployments.interface.traits import (
    CLEAN_UP_LEARNER,
    RECHECK_DAEMON_SETS,
    RESTART_COREDNS,
    UNLIST_MASTER,
    VERIFY_DAEMON_SETS,
)
from metalk8s_expand.operations.expansion import daemon_sets
from metalk8s_expand.platform.clock import NEXT_TURN, Clock, Task, Wait, poll_problems, retry
from metalk8s_expand.platform.errors import DeadlineError, DeployError, ExpandError
from metalk8s_expand.platform.kubernetes.client import (
    Kube,
    TimeLimit,
    read_latest_events,
    retry_on_conflict,
)
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    NodeObject,
    PodObject,
    get_name,
)
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    label_with_node,
    to_notice,
)
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.reports.report import PhaseLog, PhaseName
from metalk8s_expand.runs.steps import StepName

CONTROLLER_MANAGER = "kube-controller-manager"
# The kubelet waits up to five minutes before it restarts a crash-looping container.
RESTART_TIMEOUT_S = 360.0
RESTART_POLL_INTERVAL_S = 2.0
KILL_TIMEOUT_S = 15.0

MAX_REASON_LENGTH = 500
RETRY_ANNOTATION = "metalk8s-expand.scality.com/retried"

# A working controller creates the Pods within a second. This also covers a leader election.
CREATION_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 1.0
EVENT_POLL_INTERVAL_S = 5.0
API_TIMEOUT_S = 20.0
# The API may be unavailable for a while, because a control-plane node joins at the same time.
API_OUTAGE_TIMEOUT_S = 120.0


def restart_all(
    cluster: ClusterContext, clock: Clock, before_restart: Callable[[str], None], notice: WaitNotice
) -> Task[None]:
    """Restart the running controller managers one at a time; yield while waiting for one.

    ``before_restart`` is called with the name of each master, and may raise to abort. If a
    controller manager does not become Ready again, DeployError is raised and the remaining ones are
    not restarted.
    """
    for master in map(get_name, cluster.kube.nodes(roles.format_label_key(roles.MASTER))):
        restart_count = _count_restarts_if_ready(_read_pod(cluster.kube, master))
        if restart_count is None:
            continue
        before_restart(master)
        responses = cluster.minions(resends=False).run_job(
            [master], "ps.pkill", [CONTROLLER_MANAGER], KILL_TIMEOUT_S
        )
        if not isinstance(responses.get(master), Mapping):
            raise DeployError(
                f"cannot restart {CONTROLLER_MANAGER} on {master}: its minion did not stop it",
                code="controller-manager-restart-failed",
                hint=Hint(f"on {master}, run: ", Command(f"pkill --full {CONTROLLER_MANAGER}")),
            )
        yield from _wait_for_restart(cluster.kube, master, restart_count, clock, notice)


def _wait_for_restart(
    kube: Kube, master: str, restart_count: int, clock: Clock, notice: WaitNotice
) -> Task[None]:
    pod = f"{CONTROLLER_MANAGER}-{master}"

    def find_problems() -> list[Notice]:
        pod_obj = _read_pod(kube, master)
        if _count_restarts_if_ready(pod_obj) not in (None, restart_count):
            return []
        problems = health.find_pod_problems(f"Pod {pod}", pod_obj)
        return problems or [to_notice(f"the kubelet has not reported a restart of Pod {pod}")]

    hint = Hint(
        "find the cause on the bootstrap node: ",
        Command(f"kubectl --namespace {SYSTEM_NAMESPACE} describe pod {pod}"),
    )
    wait = Wait(
        f"{pod} to restart",
        RESTART_TIMEOUT_S,
        RESTART_POLL_INTERVAL_S,
        hint=hint,
        error=DeployError,
        code="controller-manager-restart-failed",
    )
    yield from poll_problems(wait, notice.watch(find_problems), clock)


def _read_pod(kube: Kube, master: str) -> PodObject:
    return kube.pod(SYSTEM_NAMESPACE, f"{CONTROLLER_MANAGER}-{master}") or {}


def _count_restarts_if_ready(pod: PodObject) -> int | None:
    """Return the restart count of a controller manager, or None unless it is Ready."""
    containers = (pod.get("status") or {}).get("containerStatuses") or ()
    if not containers or health.find_ready_problems(pod):
        return None
    return int(containers[0].get("restartCount", 0))


def find_rejections(kube: Kube, name: str, now: float) -> list[Notice]:
    """Quote the reason for each missing Pod that its DaemonSet has recently failed to create."""
    all_daemon_sets = kube.daemon_sets(SYSTEM_NAMESPACE)
    if not all_daemon_sets or (node_obj := kube.node(name)) is None:
        return []
    missing = daemon_sets.find_missing(node_obj, all_daemon_sets, kube.list_system_pods(name))
    reasons = read_reasons(kube, now) if missing else {}
    return [
        Notice(
            "daemon-set-pod-rejected",
            f"DaemonSet {SYSTEM_NAMESPACE}/{daemon_set} has no Pod on {name}: {reason}",
            name,
        )
        for daemon_set in missing
        if (reason := reasons.get(daemon_set))
    ]


def read_reasons(kube: Kube, now: float) -> dict[str, str]:
    """Return the latest reason why each DaemonSet could not create a Pod, by its name."""
    return read_messages(kube, "DaemonSet", "reason=FailedCreate", now)


def read_messages(kube: Kube, kind: str, selector: str, now: float) -> dict[str, str]:
    """Return the message of the latest selected event of each object of a kind, by its name."""
    reasons = {}
    for event in read_latest_events(kube, SYSTEM_NAMESPACE, selector, now):
        subject = event.get("involvedObject") or {}
        if subject.get("kind") == kind:
            # A probe's output has several lines.
            message = " ".join(event.get("message", "").split())
            reasons[subject.get("name", "")] = sanitize(message, MAX_REASON_LENGTH)
    return reasons


def build_hint(now: float) -> Hint:
    """Return the advice. Any change to a DaemonSet ends the back-off of its controller."""
    return Hint(
        "repair or remove what rejects these Pods. Kubernetes may wait many minutes before it tries"
        " again; to have it try now, without restarting any Pod, on the bootstrap node: ",
        Command(
            f"kubectl --namespace {SYSTEM_NAMESPACE} annotate daemonsets --all --overwrite"
            f" {RETRY_ANNOTATION}={now:.0f}"
        ),
        "; then run the same command again",
    )


def find_deferred_work(
    read_node: Callable[[str], NodeObject | None],
    record: JournalRecord | None,
    finishing: Container[str] = (),
) -> dict[str, list[str]]:
    """Return the postponed work that can be done now, such as ``{"restart-coredns": ["node-1"]}``.

    As in the states that it replaces, a node's work is due only once the node is deployed and
    uncordoned. The cleanup of an etcd learner that a run has left behind is always due, as is
    that of a master whose role was taken back.
    ``finishing`` names nodes that a plan is about to put in service.
    """
    if record is None:
        return {}
    nodes_by_kind: dict[str, list[str]] = {}
    if record.learners:
        nodes_by_kind[CLEAN_UP_LEARNER] = list(record.learners)
    for name, kinds in record.collect(lambda node: node.deferred or None).items():
        if name in finishing or UNLIST_MASTER in kinds or _is_in_service(read_node(name)):
            for kind in kinds:
                nodes_by_kind.setdefault(kind, []).append(name)
    return nodes_by_kind


def _is_in_service(node_obj: NodeObject | None) -> bool:
    if node_obj is None or termination.is_terminating(node_obj):
        return False
    return health.is_deployed(node_obj) and not is_cordoned(node_obj)


@dataclass
class DeferredWorkRunner:
    """Does the work that replaces the disruptive states skipped in a deployment.

    It checks that new nodes have their DaemonSet Pods, instead of killing the controller managers,
    and spreads CoreDNS once instead of once per node. Finished work is removed from the journal.
    """

    run: RunContext
    # The notes of the run's report, which this class appends to.
    notes: list[Notice]
    phases: PhaseLog
    has_moved_dns: bool = False
    # The controller managers are restarted at most once per run, for all nodes together.
    _has_started_restart: bool = False
    _is_restarting: bool = False

    def check_daemon_sets(self, name: str) -> Task[None]:
        """Do the check that the node's last deployment has left due, whichever run started it.

        Even if none is due, rejected Pods fail the node. The Pod test would be rejected too, which
        is inconclusive.
        """
        kinds = self.run.journal.record.get(name).deferred
        if VERIFY_DAEMON_SETS in kinds:
            yield from self._verify_daemon_sets(name)
        elif RECHECK_DAEMON_SETS in kinds:
            yield from self._wait_for_pods(name, DeployError)
            self.run.journal.clear_deferred_work(RECHECK_DAEMON_SETS, [name])
        else:
            yield from self._wait_for_admission(name, CREATION_TIMEOUT_S)

    def _verify_daemon_sets(self, name: str) -> Task[None]:
        """Wait until the node has the Pods of the DaemonSets in kube-system.

        This replaces a state that kills the controller managers, because Kubernetes 1.11 did not
        create these Pods otherwise. If they are missing, the controller managers are restarted as a
        fallback, once per run. Raises DeployError if that does not help, or if the API rejects the
        Pods, which shows that the controller works.

        The original fault is described in https://github.com/scality/metalk8s/pull/1028.
        """
        try:
            yield from self._wait_for_pods(name, DeadlineError)
        except DeadlineError:
            try:
                yield from self._restart_controller_managers(name)
                yield from self._wait_for_pods(name, DeployError)
            except DeployError:
                # Another restart by the next run would only disrupt the cluster again.
                journal = self.run.journal
                kinds = {*journal.record.get(name).deferred, RECHECK_DAEMON_SETS}
                journal.update(name, deferred=tuple(sorted(kinds)))
                journal.clear_deferred_work(VERIFY_DAEMON_SETS, [name])
                raise
        self.run.journal.clear_deferred_work(VERIFY_DAEMON_SETS, [name])

    def spread_dns(self, names: Sequence[str]) -> None:
        """Spread CoreDNS once on behalf of all these new infra nodes, if there are any."""
        run = self.run
        if not names:
            return
        with self.phases.measure(PhaseName.COREDNS):
            if coredns.would_restart_spread(run.cluster.kube):
                self._restart_dns()
            elif replica := coredns.find_replica_to_move(run.cluster.kube):
                self._move_dns_replica(replica)
        run.journal.clear_deferred_work(RESTART_COREDNS, names)

    def _restart_dns(self) -> None:
        run = self.run
        run.ensure_can_continue("restarting CoreDNS")
        run.progress("", "coredns", "restarting CoreDNS, so that it can use the new infra nodes")
        # Retries reuse the timestamp, so that they do not start a second rollout.
        now = run.clock.now()
        retry_on_conflict(
            lambda: coredns.restart(run.cluster.kube, now),
            TimeLimit(API_TIMEOUT_S, run.clock, POLL_INTERVAL_S),
        )
        self.has_moved_dns = True

    def _move_dns_replica(self, replica: PodObject) -> None:
        run = self.run
        run.ensure_can_continue("moving a replica of CoreDNS")
        run.progress("", "coredns", "moving one replica of CoreDNS to the new infra node")
        result = evict(run.cluster.kube, replica)
        self.has_moved_dns = not result.failed
        if result.failed:
            message = f"all replicas of CoreDNS stay here, as an eviction failed: {result.message}"
            node = replica["spec"]["nodeName"]
            self.notes.append(label_with_node("coredns-on-one-node", node, message))

    def forget_deleted_nodes(self) -> None:
        """Drop the deferred work of deleted Nodes from the journal."""
        journal = self.run.journal
        for name, kinds in journal.record.collect(lambda node: node.deferred or None).items():
            if self.run.cluster.kube.node(name) is None:
                for kind in kinds:
                    journal.clear_deferred_work(kind, [name])

    def _wait_for_pods(self, name: str, error: type[ExpandError]) -> Task[None]:
        hint = Hint(
            "see why the Pods are not created: ",
            Command(f"kubectl --namespace {SYSTEM_NAMESPACE} describe daemonsets"),
        )
        wait = Wait(
            "the Pods of the DaemonSets",
            CREATION_TIMEOUT_S,
            POLL_INTERVAL_S,
            hint=hint,
            error=error,
            code="daemon-set-pods-missing",
        )
        run = self.run
        notice = WaitNotice(run.progress, run.clock, name, StepName.VERIFY)
        rejections: list[Notice] = []
        events_due_at = run.clock.monotonic() + EVENT_POLL_INTERVAL_S

        def find_problems() -> list[Notice]:
            nonlocal rejections, events_due_at
            problems = self._find_problems(name)
            if problems and run.clock.monotonic() >= events_due_at:
                rejections = find_rejections(run.cluster.kube, name, run.clock.now())
                events_due_at = run.clock.monotonic() + EVENT_POLL_INTERVAL_S
            return (rejections or problems) if problems else []

        try:
            yield from poll_problems(wait, notice.watch(find_problems), run.clock)
        except (DeadlineError, DeployError):
            yield from self._wait_for_admission(name, timeout=0.0)
            raise

    def _wait_for_admission(self, name: str, timeout: float) -> Task[None]:
        """Raise DeployError if the API still rejects the node's Pods after ``timeout`` seconds."""
        clock = self.run.clock
        deadline = clock.monotonic() + timeout

        def read_rejections() -> list[Notice]:
            return find_rejections(self.run.cluster.kube, name, clock.now())

        wait = Wait("the API to list the node's DaemonSet Pods", API_OUTAGE_TIMEOUT_S)
        while problems := (yield from retry(wait, read_rejections, clock)):
            if clock.monotonic() >= deadline:
                raise DeployError(
                    "the API rejects the node's DaemonSet Pods",
                    code="daemon-set-pods-missing",
                    problems=problems,
                    hint=build_hint(clock.now()),
                )
            yield EVENT_POLL_INTERVAL_S

    def _find_problems(self, name: str) -> list[Notice]:
        """Return a message for each kube-system DaemonSet whose Pod is missing on this node."""
        kube = self.run.cluster.kube
        all_daemon_sets = kube.daemon_sets(SYSTEM_NAMESPACE)
        node_obj = kube.node(name)
        if node_obj is None:
            return []
        missing = daemon_sets.find_missing(node_obj, all_daemon_sets, kube.list_system_pods(name))
        return [
            to_notice(f"DaemonSet {SYSTEM_NAMESPACE}/{daemon_set} has no Pod on {name}")
            for daemon_set in missing
        ]

    def _restart_controller_managers(self, name: str) -> Task[None]:
        """Restart the controller managers, or wait for a restart that is already under way."""
        run = self.run
        while self._is_restarting:
            yield NEXT_TURN
        # Check again: the wait may only have timed out because the API was down.
        if self._has_started_restart or not self._find_problems(name):
            return

        masters: list[str] = []

        def announce(master: str) -> None:
            run.ensure_can_continue(f"restarting the controller manager on {master}")
            run.progress(name, StepName.VERIFY, f"restarting the controller manager on {master}")
            masters.append(master)

        self._has_started_restart = True
        self._is_restarting = True
        notice = WaitNotice(run.progress, run.clock, name, StepName.VERIFY)
        try:
            yield from restart_all(run.cluster, run.clock, announce, notice)
        finally:
            self._is_restarting = False
        if masters:
            self._note_once(f"restarted the controller managers: {name} had no DaemonSet Pods")

    def _note_once(self, text: Text) -> None:
        note = to_notice(text)
        if note not in self.notes:
            self.notes.append(note)
