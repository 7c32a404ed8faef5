"""Do the "deferred work" that replaces the disruptive states which a deployment skips.

Instead of killing the controller managers, a run checks that the node has its DaemonSet Pods, and
it spreads CoreDNS once instead of for each node. The journal lists that work from before the
deployment until it is done, so that a later run can finish it.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.workloads.eviction import evict
from metalk8s_expand.deployments.interface.traits import (
    RECHECK_DAEMON_SETS,
    RESTART_COREDNS,
    UNLIST_MASTER,
    VERIFY_DAEMON_SETS,
)
from metalk8s_expand.operations.expansion import daemon_sets
from metalk8s_expand.platform.clock import NEXT_TURN, Task, Wait, poll_problems, retry
from metalk8s_expand.platform.errors import DeadlineError, DeployError, ExpandError
from metalk8s_expand.platform.kubernetes.client import (
    Kube,
    TimeLimit,
    read_latest_events,
    retry_on_conflict,
)
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, NodeObject, get_name
from metalk8s_expand.platform.messages import Command, Hint, Notice, label_with_node, to_notice
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.reports.report import PhaseLog, PhaseName
from metalk8s_expand.runs.steps import StepName

CONTROLLER_MANAGER = "kube-controller-manager"
RETRY_ANNOTATION = "metalk8s-expand.scality.com/retried"
MAX_REASON_LENGTH = 500

# A working controller creates the Pods within a second. This also covers a leader election.
CREATION_TIMEOUT_S = 60.0
# The kubelet waits up to five minutes before it restarts a crash-looping container.
RESTART_TIMEOUT_S = 360.0
KILL_TIMEOUT_S = 15.0
PATCH_TIMEOUT_S = 20.0
# The API may be unavailable for a while, because a control-plane node joins at the same time.
API_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 1.0
EVENT_POLL_INTERVAL_S = 5.0


def find_deferred_work(
    read_node: Callable[[str], NodeObject | None],
    record: JournalRecord,
    finishing: Container[str] = (),
) -> dict[str, list[str]]:
    """Return the work that is due, such as ``{"restart-coredns": ["node-1"]}``.

    Like the states that it replaces, it waits until its node is in service, or is among those that
    a plan is ``finishing``. Only a master whose role was taken back has nothing to wait for.
    """

    def is_in_service(name: str) -> bool:
        node_obj = read_node(name) or {}
        is_leaving = termination.is_terminating(node_obj)
        return health.is_deployed(node_obj) and not is_cordoned(node_obj) and not is_leaving

    work: dict[str, list[str]] = {}
    for name, kinds in record.collect(lambda node: node.deferred or None).items():
        if name in finishing or UNLIST_MASTER in kinds or is_in_service(name):
            for kind in kinds:
                work.setdefault(kind, []).append(name)
    return work


@dataclass
class DeferredWorkRunner:
    run: RunContext
    # The notes of the run's report, which this class appends to.
    notes: list[Notice]
    phases: PhaseLog
    has_moved_dns: bool = False
    # The controller managers are restarted at most once per run, for all nodes together.
    _has_started_restart: bool = False
    _is_restarting: bool = False

    def spread_dns(self, names: Sequence[str]) -> None:
        """Spread CoreDNS once on behalf of all these new infra nodes."""
        run, kube = self.run, self.run.cluster.kube
        with self.phases.measure(PhaseName.COREDNS):
            if coredns.would_restart_spread(kube):
                self._announce("", "coredns", "restarting CoreDNS")
                # Retries reuse the timestamp, so that they do not start a second rollout.
                restart = partial(coredns.restart, kube, run.clock.now())
                retry_on_conflict(restart, TimeLimit(PATCH_TIMEOUT_S, run.clock, POLL_INTERVAL_S))
                self.has_moved_dns = True
            elif replica := coredns.find_replica_to_move(kube):
                self._announce("", "coredns", "moving one replica of CoreDNS")
                eviction = evict(kube, replica)
                self.has_moved_dns = not eviction.failed
                if eviction.failed:
                    host = replica["spec"]["nodeName"]
                    message = f"all replicas of CoreDNS stay here: {eviction.message}"
                    self.notes.append(label_with_node("coredns-on-one-node", host, message))
        run.journal.clear_deferred_work(RESTART_COREDNS, names)

    def check_daemon_sets(self, name: str) -> Task[None]:
        """Do the check that the node's last deployment has left due, whichever run started it.

        MetalK8s kills the controller managers because Kubernetes 1.11 did not create these Pods
        otherwise (https://github.com/scality/metalk8s/pull/1028), so that remains the fallback.
        """
        journal = self.run.journal
        kinds = journal.record.get(name).deferred
        if VERIFY_DAEMON_SETS in kinds:
            try:
                yield from self._wait_for_pods(name, DeadlineError)
            except DeadlineError:
                yield from self._fall_back_on_restart(name)
            journal.clear_deferred_work(VERIFY_DAEMON_SETS, [name])
        elif RECHECK_DAEMON_SETS in kinds:
            yield from self._wait_for_pods(name, DeployError)
            journal.clear_deferred_work(RECHECK_DAEMON_SETS, [name])
        else:
            # The Pod test would be rejected too, which is inconclusive and fails no node.
            yield from self._wait_for_admission(name, CREATION_TIMEOUT_S)

    def _wait_for_pods(self, name: str, error: type[ExpandError]) -> Task[None]:
        """Rejected Pods raise DeployError in any case: they show that the controller works."""
        kube = self.run.cluster.kube
        wait = Wait(
            "the Pods of the DaemonSets",
            CREATION_TIMEOUT_S,
            POLL_INTERVAL_S,
            hint=Hint(
                "find the cause: ",
                Command(f"kubectl --namespace {SYSTEM_NAMESPACE} describe daemonsets"),
            ),
            error=error,
            code="daemon-set-pods-missing",
        )
        try:
            yield from self._poll(name, wait, lambda: list(_find_missing(kube, name).values()))
        except error:
            yield from self._wait_for_admission(name, timeout=0.0)
            raise

    def _wait_for_admission(self, name: str, timeout: float) -> Task[None]:
        kube, clock = self.run.cluster.kube, self.run.clock
        deadline = clock.monotonic() + timeout
        wait = Wait("the API to list the node's DaemonSet Pods", API_TIMEOUT_S)
        while problems := (
            yield from retry(wait, lambda: find_rejections(kube, name, clock.now()), clock)
        ):
            if clock.monotonic() >= deadline:
                raise DeployError(
                    "the API rejects the node's DaemonSet Pods",
                    code="daemon-set-pods-missing",
                    problems=problems,
                    hint=build_hint(clock.now()),
                )
            yield EVENT_POLL_INTERVAL_S

    def _fall_back_on_restart(self, name: str) -> Task[None]:
        kube, journal = self.run.cluster.kube, self.run.journal
        while self._is_restarting:
            yield NEXT_TURN
        try:
            # Look again: the wait may only have timed out because the API was down.
            if not self._has_started_restart and _find_missing(kube, name):
                self._has_started_restart = self._is_restarting = True
                try:
                    for master in kube.nodes(roles.format_label_key(roles.MASTER)):
                        yield from self._restart_controller_manager(name, get_name(master))
                finally:
                    self._is_restarting = False
            yield from self._wait_for_pods(name, DeployError)
        except DeployError:
            # Another restart by the next run would only disrupt the cluster again.
            kinds = {*journal.record.get(name).deferred, RECHECK_DAEMON_SETS}
            journal.update(name, deferred=tuple(sorted(kinds)))
            journal.clear_deferred_work(VERIFY_DAEMON_SETS, [name])
            raise

    def _restart_controller_manager(self, name: str, master: str) -> Task[None]:
        """Restart it if it is Ready, and raise unless it comes back, so that no other follows."""
        cluster = self.run.cluster
        pod = f"{CONTROLLER_MANAGER}-{master}"

        def read_pod() -> tuple[list[Notice], int]:
            pod_obj = cluster.kube.pod(SYSTEM_NAMESPACE, pod) or {}
            containers = (pod_obj.get("status") or {}).get("containerStatuses")
            if not containers or health.find_ready_problems(pod_obj):
                problems = health.find_pod_problems(f"Pod {pod}", pod_obj)
                return problems or [to_notice(f"Pod {pod} reports no container")], 0
            return [], int(containers[0].get("restartCount", 0))

        def find_problems() -> list[Notice]:
            problems, count = read_pod()
            if not problems and count == count_before:
                return [to_notice(f"the kubelet has not reported a restart of Pod {pod}")]
            return problems

        is_unready, count_before = read_pod()
        if is_unready:
            return
        self._announce(name, StepName.VERIFY, f"restarting the controller manager on {master}")
        minions = cluster.minions(resends=False)
        responses = minions.run_job([master], "ps.pkill", [CONTROLLER_MANAGER], KILL_TIMEOUT_S)
        if not isinstance(responses.get(master), Mapping):
            raise DeployError(
                f"cannot restart {CONTROLLER_MANAGER} on {master}: its minion did not stop it",
                code="controller-manager-restart-failed",
                hint=Hint(f"on {master}, run: ", Command(f"pkill --full {CONTROLLER_MANAGER}")),
            )
        self.notes.append(to_notice(f"restarted {pod}: {name} had no DaemonSet Pods"))
        wait = Wait(
            f"{pod} to restart",
            RESTART_TIMEOUT_S,
            POLL_INTERVAL_S,
            hint=Hint(
                "find the cause: ",
                Command(f"kubectl --namespace {SYSTEM_NAMESPACE} describe pod {pod}"),
            ),
            error=DeployError,
            code="controller-manager-restart-failed",
        )
        yield from self._poll(name, wait, find_problems)

    def _announce(self, name: str, label: str, action: str) -> None:
        self.run.ensure_can_continue(action)
        self.run.progress(name, label, action)

    def _poll(
        self, name: str, wait: Wait, find_problems: Callable[[], list[Notice]]
    ) -> Task[float]:
        notice = WaitNotice(self.run.progress, self.run.clock, name, StepName.VERIFY)
        return poll_problems(wait, notice.watch(find_problems), self.run.clock)


def _find_missing(kube: Kube, name: str) -> dict[str, Notice]:
    """Return a problem for each DaemonSet of kube-system that has no Pod on the node."""
    candidates = kube.daemon_sets(SYSTEM_NAMESPACE)
    if not candidates or (node_obj := kube.node(name)) is None:
        return {}
    return {
        each: to_notice(f"DaemonSet {SYSTEM_NAMESPACE}/{each} has no Pod on {name}")
        for each in daemon_sets.find_missing(node_obj, candidates, kube.list_system_pods(name))
    }


def find_rejections(kube: Kube, name: str, now: float) -> list[Notice]:
    """Quote the reason for each missing Pod that its DaemonSet has recently failed to create."""
    missing = _find_missing(kube, name)
    reasons = read_reasons(kube, now) if missing else {}
    return [
        Notice("daemon-set-pod-rejected", Hint(problem, f": {reasons[daemon_set]}"), name)
        for daemon_set, problem in missing.items()
        if reasons.get(daemon_set)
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
    """Any change to a DaemonSet ends the back-off of its controller, which lasts many minutes."""
    return Hint(
        "repair or remove what rejects these Pods, and have Kubernetes retry them: ",
        Command(
            f"kubectl --namespace {SYSTEM_NAMESPACE} annotate daemonsets --all --overwrite"
            f" {RETRY_ANNOTATION}={now:.0f}"
        ),
        "; then run the same command again",
    )
