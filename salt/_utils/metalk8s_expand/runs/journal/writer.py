"""Write the journal before each step starts and after it ends.

Only the run that holds the cluster-wide lock may do so. If the start of a step cannot be recorded,
the step does not start, because a later run could not resume it. If the end of a step cannot be
recorded right away, it is recorded together with the start of the next one.

While many nodes are in progress, writes are batched to one per second. Actions that a later run
could not discover by itself, such as starting a Salt job or creating a Node, are still recorded
before they are taken.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, TypeVar

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ConflictError, ExpandError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import (
    Kube,
    TimeLimit,
    retry_on_conflict,
    store_config_map,
)
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.journal import record
from metalk8s_expand.runs.journal.record import DATA_KEY, NAME, NAMESPACE, JournalRecord
from metalk8s_expand.runs.locking.lock import FOLLOW_HINT
from metalk8s_expand.runs.locking.rules import LockLostError
from metalk8s_expand.runs.output.lines import LogLine, NodeUpdate
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH, compute_digest
from metalk8s_expand.runs.steps import StepName

log = logging.getLogger(__name__)

T = TypeVar("T")

# Journal requests are retried, because API servers restart while control-plane nodes are added. The
# timeout is shorter than the duration of the lock's Lease.
RETRY_TIMEOUT_S = 20.0
RETRY_INTERVAL_S = 1.0
# How often batched changes are written, and how often a process that follows the run reads them.
UPDATE_INTERVAL_S = 1.0
# A write to an unresponsive API server blocks until it times out. Pausing after a failure leaves
# the run time to poll its jobs and to notice a stop request.
FAILURE_PAUSE_S = 5.0


class JournalWriter:
    """Starts from ``new``, plus whatever the previous run has left unfinished.

    A change that does not call ``save`` is stored with the next one that does.
    """

    def __init__(self, kube: Kube, new: JournalRecord, clock: Clock) -> None:
        self._kube = kube
        self._clock = clock
        self._last_write_at = -math.inf
        self._flush_failed_at = -math.inf
        self._is_batching = False
        self._has_pending_changes = False
        self._serializer = record.Serializer()
        self._config_map = self._retry(lambda: kube.config_map(NAMESPACE, NAME))
        previous = record.parse_config_map(self._config_map)
        # The Salt jobs of this run, and those that earlier runs may have left running.
        self.known_jobs = set(previous.jobs if previous else ())
        # The current record, including changes that have not been written yet.
        self.record = record.build_next_record(previous, new)

    @contextmanager
    def batch_writes(self) -> Iterator[None]:
        """Write routine progress once a second at most, through the run's clock."""
        self._is_batching = True
        try:
            yield
        finally:
            self._is_batching = False
            if self._has_pending_changes:
                self.try_save()

    def flush_if_due(self) -> None:
        """A failure is only logged, and a later call tries again."""
        if self._clock.monotonic() - self._flush_failed_at < FAILURE_PAUSE_S:
            return
        if self._has_pending_changes and self._has_interval_passed():
            try:
                self._write()
            except ExpandError as error:
                self._flush_failed_at = self._clock.monotonic()
                log.debug("cannot update the journal, will retry: %s", error.message)

    def update(self, node: str, **facts: Any) -> None:
        self.record.nodes[node] = replace(self.record.get(node), **facts)
        if self.record.nodes[node] == record.NO_FACTS:
            del self.record.nodes[node]

    def reset(self, busy: Collection[str] = ()) -> None:
        """Delete the steps of earlier runs, except where a Salt job may still be running."""
        for name in self.record.steps.keys() - busy:
            self.update(name, step=None)
        self.save()

    def step_started(self, node: str, step: str) -> None:
        """Raises LockLostError or UnreachableError if the write fails. The step must not start."""
        if not self.record.get(node).step:
            # The live display lists the nodes in the order in which they have started.
            self.record.nodes[node] = self.record.nodes.pop(node, record.NO_FACTS)
        self.update(node, step=record.StepInProgress(step, self._clock.now()))
        self._write_or_batch(self.save)

    def job_started(self, node: str, job: str) -> None:
        """Record the Salt job of a node's current step before starting the job."""
        self.known_jobs.add(job)
        facts = self.record.get(node)
        assert facts.step is not None
        self.update(node, step=replace(facts.step, job=job))
        if facts.step.step == StepName.DEPLOY:
            redeployment = facts.redeployment and replace(
                facts.redeployment, since=self._clock.now(), is_started=True, is_verified=False
            )
            self.update(node, unfinished=job, redeployment=redeployment)
        self.save()

    def node_created(self, node: str) -> None:
        """Call this before the Node is created, so that a later run can clean it up."""
        self.update(node, is_created=True)
        self.save()

    def record_learner(self, node: str, peer_url: str) -> None:
        """Call this before the learner is added to etcd."""
        self.update(node, learner=peer_url)
        self.save()

    def forget_learner(self, node: str) -> None:
        self.update(node, learner=None, host_learner=None)

    def record_role_addition(self, node: str, addition: record.RoleAddition) -> None:
        self.update(node, role_addition=addition)
        self.save()

    def cover_nodes(self, names: Container[str], redeployments: Mapping[str, str] = {}) -> None:
        """Forget the redeployments of these nodes, except those that this run continues.

        A request ends once others have taken over all the nodes that it had yet to deploy.
        ``redeployments`` has the ``Redeployment.request`` of each node that this run may deploy.
        """
        now = self._clock.now()
        group = compute_digest({"nodes": sorted(redeployments)})[:SHORT_DIGEST_LENGTH]
        entries = self.record.collect(lambda node: node.redeployment)
        kept = {
            name: entry
            for name, entry in entries.items()
            if entry.belongs_to(redeployments.get(name) if name in names else entry.request, now)
        }
        ended = {entries[name].group for name in entries.keys() - kept.keys()}
        # A change of one node's declaration does not end the request that this run repeats.
        ended.discard(group)
        ended -= {entry.group for entry in kept.values() if not entry.is_verified}
        kept = {name: entry for name, entry in kept.items() if entry.group not in ended}
        for name, request in redeployments.items():
            kept.setdefault(name, record.Redeployment(request, now, group))
        if kept != entries:
            for name in entries | kept:
                self.update(name, redeployment=kept.get(name))
            self.try_save()

    def redeployment_checked(self, node: str, has_passed: bool) -> None:
        """Record that the request need not deploy a node once more, or else that it has to."""
        entry = self.record.get(node).redeployment
        if entry and entry.is_started:
            entry = replace(entry, is_started=has_passed, is_verified=has_passed)
            self.update(node, redeployment=entry)
            self.try_save()

    def clear_deferred_work(self, kind: str, nodes: Collection[str]) -> None:
        for node in nodes:
            kinds = self.record.get(node).deferred
            self.update(node, deferred=tuple(other for other in kinds if other != kind))
        self._write_or_batch(self.try_save)

    def update_checks(self, due: Collection[str] = (), passed: Collection[str] = ()) -> None:
        pending = set(self.record.pending_checks).difference(passed).union(due)
        self.record.pending_checks = tuple(sorted(pending))

    def record_request(
        self,
        still_open: Container[str],
        staying: Container[str] = (),
        leaving: Mapping[str, record.RemovalIntent] = {},
    ) -> None:
        """Record which nodes a request keeps, and which it removes. It overrules earlier ones.

        Of the other intents, only those ``still_open`` are kept. Otherwise a cordon by this run
        could revive a removal that the operator has called off.
        """
        # A replacement cannot finish once its new node is removed, or takes another node's place.
        taken = {name for name, intent in leaving.items() if intent.new != name}
        taken.update(intent.new for name, intent in leaving.items() if intent.new not in ("", name))
        before = dict(self.record.nodes)
        for name, node in before.items():
            if node.removal and not (
                name in still_open and name not in staying and node.removal.new not in taken
            ):
                self.update(name, removal=None)
            if node.departure and name in staying and name not in leaving:
                self.update(name, departure=None)
        for name, intent in leaving.items():
            self.update(name, removal=intent)
        if self.record.nodes != before:
            self.save()

    @contextmanager
    def record_departure(
        self, node: str, host: record.DepartedHost, declared: Container[str]
    ) -> Iterator[None]:
        """Store that a host has left, and take that back if the ``with`` block raises."""
        before = self.record.get(node)
        if self.record.is_dismantled(node) and before.departure:
            yield
            return
        self.update(node, departure=host, unfinished=record.REMOVAL_STARTED, role_addition=None)
        departed = self.record.collect(lambda each: each.departure)
        undeclared = [name for name in departed if name not in declared]
        undeclared.sort(key=lambda name: departed[name].since)
        forgotten = undeclared[: -record.MAX_UNDECLARED_DEPARTURES]
        for name in forgotten:
            self.update(name, departure=None)
        try:
            self.save()
            yield
        except Exception:
            for name in forgotten:
                self.update(name, departure=departed[name])
            self.update(
                node,
                departure=before.departure,
                unfinished=before.unfinished,
                role_addition=before.role_addition,
            )
            raise

    def node_finished(self, node: str, failure: str = "") -> None:
        """Record that a node has succeeded or, if ``failure`` gives a reason, failed."""
        self.update(node, step=None)
        if failure:
            self.update(node, failure=sanitize(failure, record.MAX_FAILURE_LENGTH))
        else:
            self.record.finished += 1
        self._write_or_batch(self.try_save)

    def node_stopped(self, node: str) -> None:
        """Record that the run stopped between two steps of a node. This is not a failure."""
        self.update(node, step=None)
        self._write_or_batch(self.try_save)

    def log_line(self, line: LogLine) -> None:
        update = line.update
        if update is not None:
            update = NodeUpdate(update.node, sanitize(update.detail, record.MAX_LINE_LENGTH))
        lines = (*self.record.lines, LogLine(sanitize(line.text, record.MAX_LINE_LENGTH), update))
        self.record.lines = lines[-record.MAX_LINES :]
        self.record.line_count += 1
        self._has_pending_changes = True

    def close(self, outcome: str) -> None:
        self.record.ended, self.record.outcome = self._clock.now(), outcome
        self.try_save()

    def try_save(self) -> None:
        try:
            self.save()
        except ExpandError as error:
            log.warning("cannot write the journal: %s", error.message)

    def save(self) -> None:
        """Raises LockLostError if a newer run has taken the journal over."""
        self._retry(self._write)

    def _write_or_batch(self, write: Callable[[], None]) -> None:
        self._has_pending_changes = True
        if not self._is_batching or self._has_interval_passed():
            write()

    def _has_interval_passed(self) -> bool:
        return self._clock.monotonic() - self._last_write_at >= UPDATE_INTERVAL_S

    def _write(self) -> None:
        self._last_write_at = self._clock.monotonic()
        data = {DATA_KEY: self._serializer.serialize(self.record)}
        try:
            self._config_map = store_config_map(self._kube, NAMESPACE, NAME, data, self._config_map)
            self._has_pending_changes = False
        except (ConflictError, UnreachableError) as error:
            # The write may have succeeded even though its response was lost. Check who wrote last.
            log.debug("the journal write failed, reading it again: %s", error.message)
            config_map = self._kube.config_map(NAMESPACE, NAME)
            stored = record.parse_config_map(config_map)
            if stored is not None and stored.epoch > self.record.epoch:
                raise LockLostError(
                    f"{stored.description} is newer than this run, which stops before its"
                    " next change",
                    hint=Hint("follow it: ", FOLLOW_HINT),
                ) from error
            self._config_map = config_map
            raise

    def _retry(self, request: Callable[[], T]) -> T:
        return retry_on_conflict(request, TimeLimit(RETRY_TIMEOUT_S, self._clock, RETRY_INTERVAL_S))
