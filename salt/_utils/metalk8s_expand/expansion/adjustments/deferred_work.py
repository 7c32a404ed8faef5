"""Do the work that replaces the states which the run excludes from MetalK8s's deployment.

The journal records that work before the deployment starts, so a later run does whatever an
interrupted run still owes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from metalk8s_expand.clients.clock import Wait, poll_problems, retry_on_conflict
from metalk8s_expand.clients.kubernetes.api import FORBIDDEN
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.documentation import locate_document
from metalk8s_expand.errors import DeadlineError, DeployError, ExpandError, UnreachableError
from metalk8s_expand.expansion.adjustments import controller_manager, coredns, daemon_sets
from metalk8s_expand.expansion.adjustments.rules import (
    CLEAN_UP_LEARNER,
    RESTART_DNS,
    VERIFY_DAEMON_SETS,
)
from metalk8s_expand.nodes import health, termination
from metalk8s_expand.nodes.cordon import is_cordoned
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal_record import JournalRecord
from metalk8s_expand.runs.steps import StepName

# A working controller creates the Pods within a second. This also covers a leader election.
CREATION_TIMEOUT_S = 60.0
POLL_S = 1.0
API_TIMEOUT_S = 20.0


def find_pending(kube: Kube, record: JournalRecord | None) -> dict[str, list[str]]:
    """Return the nodes that earlier runs still owe work, by the kind of work.

    Apart from its learner, a node counts once its deployment has uncordoned it, as in
    MetalK8s's own states.
    """
    pending: dict[str, list[str]] = {}
    if record and record.learners:
        pending[CLEAN_UP_LEARNER] = list(record.learners)
    for name, kinds in record.deferred.items() if record else ():
        if _is_in_service(kube.node(name)):
            for kind in kinds:
                pending.setdefault(kind, []).append(name)
    return pending


def _is_in_service(node_obj: NodeObject | None) -> bool:
    if node_obj is None or termination.is_terminating(node_obj):
        return False
    return health.is_deployed(node_obj) and not is_cordoned(node_obj)


@dataclass
class DeferredWork:
    """The deferred work of one run. ``notes`` are those of its report."""

    run: RunContext
    notes: list[str]
    _has_begun_restart: bool = False
    _is_restarting: bool = False

    def verify_daemon_sets(self, name: str) -> Iterator[object]:
        """Wait until the node has the Pods of the DaemonSets in kube-system.

        MetalK8s kills the controller managers because Kubernetes 1.11 did not create these Pods.
        If they are missing, the controller managers are restarted after all, once per run. Raises
        DeployError if that does not help.
        """
        try:
            yield from self._wait_for_pods(name, DeadlineError)
        except DeadlineError:
            try:
                yield from self._restart_controller_managers(name)
                yield from self._wait_for_pods(name, DeployError)
            except DeployError:
                # Another restart by the next run would only disturb the cluster again.
                self.run.journal.work_done(VERIFY_DAEMON_SETS, [name])
                raise
        self.run.journal.work_done(VERIFY_DAEMON_SETS, [name])

    def restart_dns(self, failed: Collection[str]) -> None:
        """Restart CoreDNS once if any infra node, apart from the ``failed`` ones, is waiting."""
        run = self.run
        owed = find_pending(run.cluster.kube, run.journal.now).get(RESTART_DNS, [])
        names = [name for name in owed if name not in failed]
        if not names:
            return
        run.ensure_may_begin("that restarts CoreDNS")
        run.progress("", "coredns", "restarting CoreDNS, so that it can use the new infra nodes")
        # A repeated patch with the same time starts no second rollout.
        now = run.clock.now()
        retry_on_conflict(
            lambda: coredns.restart(run.cluster.kube, now), API_TIMEOUT_S, lambda: POLL_S, run.clock
        )
        run.journal.work_done(RESTART_DNS, names)

    def forget_deleted_nodes(self) -> None:
        """Drop the work for nodes that were rolled back or removed."""
        journal = self.run.journal
        for name, kinds in journal.now.deferred.items():
            if self.run.cluster.kube.node(name) is None:
                for kind in kinds:
                    journal.work_done(kind, [name])

    def _wait_for_pods(self, name: str, error: type[ExpandError]) -> Iterator[object]:
        hint = f"kubectl --namespace {health.NAMESPACE} describe daemonsets"
        wait = Wait(
            "the Pods of the DaemonSets", CREATION_TIMEOUT_S, POLL_S, hint=hint, error=error
        )
        yield from poll_problems(wait, lambda: self._find_problems(name), self.run.clock)

    def _find_problems(self, name: str) -> list[str]:
        kube = self.run.cluster.kube
        try:
            listed = kube.daemon_sets(health.NAMESPACE)
        except UnreachableError as error:
            if error.cause != FORBIDDEN:
                raise
            self._note_once(
                "whether the new nodes have their DaemonSet Pods is unknown, because the master may"
                f" not list DaemonSets: kubectl apply -f {locate_document('expand-rbac.yaml.j2')}"
            )
            return []
        node_obj = kube.node(name)
        missing = daemon_sets.find_missing(node_obj, listed, kube.pods_of(name)) if node_obj else []
        return [f"DaemonSet {health.NAMESPACE}/{each} has no Pod on {name}" for each in missing]

    def _restart_controller_managers(self, name: str) -> Iterator[object]:
        """Restart them for the first node that needs it. Other nodes wait for that restart."""
        run = self.run
        while self._is_restarting:
            yield None
        # The wait may have expired only because the API was down, which this request then reports.
        if self._has_begun_restart or not self._find_problems(name):
            return

        def announce(master: str) -> None:
            run.ensure_may_begin(f"that restarts the controller manager on {master}")
            run.progress(name, StepName.VERIFY, f"restarting the controller manager on {master}")
            self._note_once(f"restarted the controller managers: {name} had no DaemonSet Pods")

        self._has_begun_restart = True
        self._is_restarting = True
        try:
            yield from controller_manager.restart_all(run.cluster, run.clock, announce)
        finally:
            self._is_restarting = False

    def _note_once(self, note: str) -> None:
        if note not in self.notes:
            self.notes.append(note)
