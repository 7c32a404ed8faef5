"""Write the journal before each step starts and after it ends.

Only the run that holds the cluster-wide lock may do so. If the start of a step cannot be recorded,
the step does not start, because a later run could not resume it. If the end of a step cannot be
recorded right away, it is recorded together with the start of the next one.

While many nodes are in progress, writes are batched to one per second. Actions that a later run
could not discover by itself, such as starting a Salt job or creating a Node, are still recorded
before they are taken.

See ``record.py`` for the content, and ``reader.py`` for reading it from another process.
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
from metalk8s_expand.runs.journal.record import (
    DATA_KEY,
    NAME,
    NAMESPACE,
    DepartedHost,
    JournalRecord,
    Redeployment,
    RemovalIntent,
    RoleAddition,
)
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
    """Keeps the journal up to date.

    Other processes may read the journal at any time. The constructor reads the previous run's
    journal, and copies whatever that run left unfinished into ``new``, the initial content for this
    run. A change that does not call ``save`` is stored with the next one that does.
    """

    def __init__(self, kube: Kube, new: JournalRecord, clock: Clock) -> None:
        self._kube = kube
        self._clock = clock
        self._last_write_at = -math.inf
        self._flush_failed_at = -math.inf
        self._is_batching = False
        self._has_pending_changes = False
        self._config_map = self._retry(lambda: kube.config_map(NAMESPACE, NAME))
        previous = record.parse_config_map(self._config_map)
        if previous is not None:
            log.debug(
                "the journal of run %s has %d open steps and %d unfinished deployments",
                previous.run,
                len(previous.nodes),
                len(previous.unfinished),
            )
        # The Salt jobs of this run, and those that earlier runs may have left running.
        self.known_jobs = set(previous.jobs if previous else ())
        # The current record, including changes that have not been written yet.
        self.record = record.build_next_record(previous, new)

    @contextmanager
    def batch_writes(self) -> Iterator[None]:
        """Within the ``with`` block, write routine progress to the journal once a second at most.

        Entries that a later run depends on, such as job IDs, are still written immediately. The
        run's clock writes the rest by calling ``flush_if_due``.
        """
        self._is_batching = True
        try:
            yield
        finally:
            self._is_batching = False
            if self._has_pending_changes:
                self.try_save()

    def flush_if_due(self) -> None:
        """Write batched changes to the journal, if a second has passed since the last write.

        A failure is only logged, and a later call tries again.
        """
        if self._clock.monotonic() - self._flush_failed_at < FAILURE_PAUSE_S:
            return
        if self._has_pending_changes and self._has_interval_passed():
            try:
                self._write()
            except ExpandError as error:
                self._flush_failed_at = self._clock.monotonic()
                log.debug("cannot update the journal, will retry: %s", error.message)

    def reset(self, busy: Collection[str] = ()) -> None:
        """Delete from the journal the steps that earlier runs left in progress.

        The steps of the ``busy`` nodes, where a Salt job may still be running, are kept.
        """
        nodes = {name: step for name, step in self.record.nodes.items() if name in busy}
        self.record = replace(self.record, nodes=nodes)
        self.save()

    def step_started(self, node: str, step: str) -> None:
        """Record in the journal that a node is about to start a step.

        Raises LockLostError or UnreachableError if the journal cannot be written; the step must
        then not start.
        """
        self._set("nodes", node, record.StepInProgress(step, self._clock.now()))
        self._write_or_batch(self.save)

    def job_started(self, node: str, job: str) -> None:
        """Record the Salt job of a node's current step before starting the job."""
        self.known_jobs.add(job)
        step = self.record.nodes[node]
        self._set("nodes", node, replace(step, job=job))
        if step.step == StepName.DEPLOY:
            self._set("unfinished", node, job)
            self._update_redeployment(
                node, since=self._clock.now(), is_started=True, is_verified=False
            )
        self.save()

    def node_created(self, node: str) -> None:
        """Record that a Node object is about to be created, so that it can be cleaned up later."""
        self.record = replace(self.record, created=tuple(sorted({*self.record.created, node})))
        self.save()

    def record_learner(self, node: str, peer_url: str) -> None:
        """Record in the journal that a node is about to be added to etcd as a learner."""
        self._set("learners", node, peer_url)
        self.save()

    def record_host_learner(self, node: str, peer_url: str) -> None:
        """Record that the deployment that is about to start may add a learner."""
        self._set("host_learners", node, peer_url)

    def forget_learner(self, node: str) -> None:
        """Drop a node's etcd learner from the journal, because it was promoted or removed."""
        self._set("learners", node, None)
        self._set("host_learners", node, None)

    def record_role_addition(self, node: str, addition: RoleAddition) -> None:
        """Record the roles that a deployed node is about to get, or how far it has got."""
        self._set("role_additions", node, addition)
        self.save()

    def forget_role_addition(self, node: str) -> None:
        """Record that a node's new roles need no further work."""
        self._set("role_additions", node, None)

    def cover_nodes(self, names: Container[str], redeployments: Mapping[str, str] = {}) -> None:
        """Forget the redeployments of these nodes, except those that this run continues.

        A request ends once others have taken over all the nodes that it had yet to deploy.
        ``redeployments`` has the ``Redeployment.request`` of each node that this run may deploy.
        """
        now = self._clock.now()
        group = compute_digest({"nodes": sorted(redeployments)})[:SHORT_DIGEST_LENGTH]
        entries = self.record.redeploying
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
            kept.setdefault(name, Redeployment(request, now, group))
        if kept != entries:
            self.record = replace(self.record, redeploying=kept)
            self.try_save()

    def redeployment_checked(self, node: str, has_passed: bool) -> None:
        """Record that the request need not deploy a node once more, or else that it has to."""
        entry = self.record.redeploying.get(node)
        if entry and entry.is_started:
            self._update_redeployment(node, is_started=has_passed, is_verified=has_passed)
            self.try_save()

    def record_joining(self, node: str) -> None:
        """Record that the deployment that is about to start adds the node to the cluster."""
        self.record = replace(self.record, joining=tuple(sorted({*self.record.joining, node})))

    def forget_joining(self, nodes: Container[str]) -> None:
        """Record that later runs need not count these nodes as new."""
        joining = tuple(name for name in self.record.joining if name not in nodes)
        self.record = replace(self.record, joining=joining)

    def work_deferred(self, node: str, kinds: Collection[str]) -> None:
        """Record the follow-up tasks, such as restarting CoreDNS, due after a node's deployment.

        They replace disruptive Salt states that the deployment skips. The change stays in memory
        until the journal is next written, which ``job_started`` does before the deployment starts.
        """
        self._set("deferred", node, tuple(kinds) or None)

    def clear_deferred_work(self, kind: str, nodes: Collection[str]) -> None:
        """Record that a follow-up task, such as restarting CoreDNS, is done for these nodes."""
        deferred = dict(self.record.deferred)
        for node in nodes:
            deferred[node] = tuple(other for other in deferred.get(node, ()) if other != kind)
            if not deferred[node]:
                del deferred[node]
        self.record = replace(self.record, deferred=deferred)
        self._write_or_batch(self.try_save)

    def update_checks(self, due: Collection[str] = (), passed: Collection[str] = ()) -> None:
        """Record which final checks later runs have to repeat, and which have passed."""
        pending = set(self.record.pending_checks).difference(passed).union(due)
        self.record = replace(self.record, pending_checks=tuple(sorted(pending)))

    def forget_created_node(self, node: str) -> None:
        """Record that a new Node needs no cleanup, because a kubelet uses it or it was deleted."""
        created = tuple(name for name in self.record.created if name != node)
        self.record = replace(self.record, created=created)

    def clear_unfinished(self, node: str) -> None:
        """Stop listing a node as partly deployed or partly removed, because that work completed."""
        self._set("unfinished", node, None)

    def record_request(
        self,
        still_open: Container[str],
        staying: Container[str] = (),
        leaving: Mapping[str, RemovalIntent] = {},
    ) -> None:
        """Record which nodes a request keeps, and which it removes. It overrules earlier ones.

        Of the other intents, only those ``still_open`` are kept. Otherwise a cordon by this run
        could revive a removal that the operator has called off.
        """
        # A replacement cannot finish once its new node is removed, or takes another node's place.
        taken = {name for name, intent in leaving.items() if intent.new != name}
        taken.update(intent.new for name, intent in leaving.items() if intent.new not in ("", name))
        removals = {
            name: intent
            for name, intent in self.record.removals.items()
            if name in still_open and name not in staying and intent.new not in taken
        }
        removals.update(leaving)
        departed = {
            name: host
            for name, host in self.record.departed.items()
            if name not in staying or name in leaving
        }
        if (removals, departed) != (self.record.removals, self.record.departed):
            self.record = replace(self.record, removals=removals, departed=departed)
            self.save()

    @contextmanager
    def record_departure(
        self, node: str, host: DepartedHost, declared: Container[str]
    ) -> Iterator[None]:
        """Store that a host has left, and take that back if the ``with`` block raises."""
        before = self.record
        if before.is_dismantled(node) and node in before.departed:
            yield
            return
        departed = _put(before.departed, node, host)
        undeclared = [name for name in departed if name not in declared]
        undeclared.sort(key=lambda name: departed[name].since)
        for name in undeclared[: -record.MAX_UNDECLARED_DEPARTURES]:
            del departed[name]
        self.record = replace(before, departed=departed)
        self._set("unfinished", node, record.REMOVAL_STARTED)
        self.forget_role_addition(node)
        try:
            self.save()
            yield
        except Exception:
            self.record = replace(
                self.record,
                departed=before.departed,
                unfinished=before.unfinished,
                role_additions=before.role_additions,
            )
            raise

    def forget_departure(self, node: str) -> None:
        """Record that the node's name now stands for its replacement."""
        self._set("departed", node, None)

    def close_intent(self, node: str) -> None:
        """Record that the goal of a node's removal or replacement has been observed."""
        self._set("removals", node, None)

    def record_unwiped_host(self, node: str, address: str | None) -> None:
        """Record the host that a removal is going to wipe, or None once that is no longer due."""
        self._set("unwiped", node, address)

    def node_finished(self, node: str, failure: str = "") -> None:
        """Record that a node has succeeded or, if ``failure`` gives a reason, failed."""
        self._set("nodes", node, None)
        if failure:
            self._set("failed", node, sanitize(failure, record.MAX_FAILURE_LENGTH))
        else:
            self.record = replace(self.record, finished=self.record.finished + 1)
        self._write_or_batch(self.try_save)

    def node_stopped(self, node: str) -> None:
        """Record that the run stopped between two steps of a node. This is not a failure."""
        self._set("nodes", node, None)
        self._write_or_batch(self.try_save)

    def log_line(self, line: LogLine) -> None:
        """Add a line of progress output to the journal. ``flush_if_due`` writes it."""
        update = line.update
        if update is not None:
            update = NodeUpdate(update.node, sanitize(update.detail, record.MAX_LINE_LENGTH))
        lines = (*self.record.lines, LogLine(sanitize(line.text, record.MAX_LINE_LENGTH), update))
        self.record = replace(
            self.record, lines=lines[-record.MAX_LINES :], line_count=self.record.line_count + 1
        )
        self._has_pending_changes = True

    def close(self, outcome: str) -> None:
        self.record = replace(self.record, ended=self._clock.now(), outcome=outcome)
        self.try_save()

    def try_save(self) -> None:
        try:
            self.save()
        except ExpandError as error:
            log.warning("cannot write the journal: %s", error.message)

    def save(self) -> None:
        """Write the journal, retrying after conflicts and connection errors.

        Raises LockLostError if a newer run has taken the journal over.
        """
        self._retry(self._write)

    def _set(self, field: str, node: str, value: object) -> None:
        """Set a node's entry in a field of the record. None deletes it."""
        changes: dict[str, Any] = {field: _put(getattr(self.record, field), node, value)}
        self.record = replace(self.record, **changes)

    def _update_redeployment(self, node: str, **changes: Any) -> None:
        if entry := self.record.redeploying.get(node):
            self._set("redeploying", node, replace(entry, **changes))

    def _write_or_batch(self, write: Callable[[], None]) -> None:
        """Call ``write`` to store the journal now, unless writes are being rate-limited."""
        self._has_pending_changes = True
        if not self._is_batching or self._has_interval_passed():
            write()

    def _has_interval_passed(self) -> bool:
        return self._clock.monotonic() - self._last_write_at >= UPDATE_INTERVAL_S

    def _write(self) -> None:
        self._last_write_at = self._clock.monotonic()
        data = {DATA_KEY: record.serialize(self.record)}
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


def _put(entries: Mapping[str, T], node: str, value: T | None) -> dict[str, T]:
    """Return a copy in which a node's entry is set. None deletes it."""
    if value is None:
        return {name: entry for name, entry in entries.items() if name != node}
    return {**entries, node: value}
