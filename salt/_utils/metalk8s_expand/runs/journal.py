"""Write the journal of a run, before each step starts and after it ends.

Only the holder of the lock writes the journal. If the start of a step cannot be recorded, the step
does not start, because a later run could not resume it. If the end of a step cannot be recorded
right away, it is recorded together with the start of the next one.

While many nodes are in progress, writes are batched to one per second. Changes that a later run
could not discover by itself, such as starting a Salt job or creating a Node, are still written
first.

See ``journal_record`` for the content, and ``journal_reader`` for reading it from another process.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import TypeVar

from metalk8s_expand.clients.clock import Clock, retry_on_conflict
from metalk8s_expand.clients.kubernetes.client import Kube, store_config_map
from metalk8s_expand.errors import ConflictError, ExpandError, UnreachableError
from metalk8s_expand.runs import journal_record
from metalk8s_expand.runs.journal_record import DATA_KEY, NAME, NAMESPACE, JournalRecord
from metalk8s_expand.runs.lock_rules import LockLostError
from metalk8s_expand.runs.log_lines import LogLine

log = logging.getLogger(__name__)

T = TypeVar("T")

# API servers restart while control-plane nodes are added. This is shorter than the lease duration.
RETRY_TIMEOUT_S = 20.0
RETRY_INTERVAL_S = 1.0
# How often batched changes are written, and how often a process that follows the run reads them.
UPDATE_INTERVAL_S = 1.0


class JournalWriter:
    """Maintains the journal of this run. Other processes may read it at any time.

    ``new`` is the initial record. It inherits whatever the previous run left unfinished.
    """

    def __init__(self, kube: Kube, new: JournalRecord, clock: Clock) -> None:
        self._kube = kube
        self._clock = clock
        self._last_write_at = -math.inf
        self._is_batching = False
        self._has_pending_changes = False
        self._config_map = self._retry(lambda: kube.config_map(NAMESPACE, NAME))
        previous = journal_record.parse_config_map(self._config_map)
        if previous is not None:
            log.debug(
                "the journal of run %s has %d open steps and %d unfinished deployments",
                previous.run,
                len(previous.nodes),
                len(previous.unfinished),
            )
        # The current record, including changes that have not been written yet.
        self.record = journal_record.build_next_record(previous, new)

    @contextmanager
    def batch_writes(self) -> Iterator[None]:
        """Batch the changes that a later run does not depend on, writing once a second at most.

        The block must call ``flush_if_due`` frequently.
        """
        self._is_batching = True
        try:
            yield
        finally:
            self._is_batching = False
            if self._has_pending_changes:
                self.try_save()

    def flush_if_due(self) -> None:
        """Write batched changes if they are due. If that fails, the next call tries again."""
        if self._has_pending_changes and self._is_write_due():
            try:
                self._write()
            except ExpandError as error:
                log.info("cannot update the journal, will retry: %s", error.message)

    def reset(self, busy: Collection[str] = ()) -> None:
        """Forget the steps of earlier runs, except on the ``busy`` nodes."""
        self.record = self.record.reset(busy)
        self.save()

    def step_started(self, node: str, step: str, destructive: bool = False) -> None:
        """Record a step before starting it.

        Raises LockLostError or UnreachableError if the step must not start.
        """
        self.record = self.record.step_started(node, step, self._clock.now(), destructive)
        self._write_or_batch(self.save)

    def job_started(self, node: str, job: str) -> None:
        """Record the Salt job of a node's current step before starting the job."""
        self.record = self.record.job_started(node, job)
        self.save()

    def node_created(self, node: str) -> None:
        """Record a Node before creating it."""
        self.record = self.record.node_created(node)
        self.save()

    def record_learner(self, node: str, peer_url: str) -> None:
        """Record an etcd learner before adding it."""
        self.record = self.record.record_learner(node, peer_url)
        self.save()

    def forget_learner(self, node: str) -> None:
        """Record that a node's learner was promoted or removed. The next write stores this."""
        self.record = self.record.forget_learner(node)

    def work_deferred(self, node: str, kinds: Collection[str]) -> None:
        """Record work to do after a node's deployment. It is stored along with the node's job."""
        self.record = self.record.work_deferred(node, kinds)

    def clear_deferred_work(self, kind: str, nodes: Collection[str]) -> None:
        """Record that one kind of deferred work is done for these nodes."""
        self.record = self.record.clear_deferred_work(kind, nodes)
        self._write_or_batch(self.try_save)

    def node_claimed(self, node: str) -> None:
        """Record that a Node was claimed by a kubelet or deleted. The next write stores this."""
        self.record = self.record.node_claimed(node)

    def clear_unfinished(self, node: str) -> None:
        """Record that a node was deployed or removed. The next write stores this."""
        self.record = self.record.clear_unfinished(node)

    def node_finished(self, node: str, failure: str = "") -> None:
        """Record that a node has succeeded or, if ``failure`` gives a reason, failed."""
        self.record = self.record.node_finished(node, failure)
        self._write_or_batch(self.try_save)

    def node_stopped(self, node: str) -> None:
        """Record that the run stopped between two steps of a node. This is not a failure."""
        self.record = self.record.node_stopped(node)
        self._write_or_batch(self.try_save)

    def log_line(self, line: LogLine) -> None:
        """Record a progress line. The next write stores it."""
        self.record = self.record.log_line(line)

    def close(self, outcome: str) -> None:
        """Record that the run has ended, and how."""
        self.record = self.record.close(self._clock.now(), outcome)
        self.try_save()

    def try_save(self) -> None:
        """Write the journal, and only log a warning if that fails."""
        try:
            self.save()
        except ExpandError as error:
            log.warning("cannot write the journal: %s", error.message)

    def save(self) -> None:
        """Write the journal, retrying after conflicts and connection errors.

        Raises LockLostError if a newer run has taken the journal over.
        """
        self._retry(self._write)

    def _write_or_batch(self, write: Callable[[], None]) -> None:
        """Call ``write`` if a write is due. Otherwise leave the change to ``flush_if_due``."""
        self._has_pending_changes = True
        if self._is_write_due():
            write()

    def _is_write_due(self) -> bool:
        if not self._is_batching:
            return True
        return self._clock.monotonic() - self._last_write_at >= UPDATE_INTERVAL_S

    def _write(self) -> None:
        self._last_write_at = self._clock.monotonic()
        data = {DATA_KEY: journal_record.serialize(self.record)}
        try:
            self._config_map = store_config_map(self._kube, NAMESPACE, NAME, data, self._config_map)
            self._has_pending_changes = False
        except (ConflictError, UnreachableError) as error:
            # The write may have succeeded even though its response was lost. Check who wrote last.
            log.debug("the journal write failed, reading it again: %s", error.message)
            config_map = self._kube.config_map(NAMESPACE, NAME)
            stored = journal_record.parse_config_map(config_map)
            if stored is not None and stored.epoch > self.record.epoch:
                raise LockLostError(
                    f"{stored.description} is newer than this run, which stops before its"
                    " next change",
                    hint="follow it: salt-run metalk8s_expand.status follow=True",
                ) from error
            self._config_map = config_map
            raise

    def _retry(self, request: Callable[[], T]) -> T:
        return retry_on_conflict(request, RETRY_TIMEOUT_S, lambda: RETRY_INTERVAL_S, self._clock)
