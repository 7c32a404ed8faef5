"""Write the journal of a run before each step starts and after it has ended.

Only the holder of the lock writes the journal. If the run cannot record the start of a step, the
step does not start, because a later run could not resume from it. If the run cannot record the end
of a step at once, it records the end with the start of the next step.

While many nodes are in work, the journal is written once a second, and before each change that a
later run cannot observe: a Salt job, or the creation of a Node.

``current`` and ``follow`` report on the run of another process. Its Lease says whether it is alive.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from metalk8s_expand.clients.clock import Clock, Result, retry_on_conflict
from metalk8s_expand.clients.kubernetes.client import Kube, store_config_map
from metalk8s_expand.errors import ConflictError, ExpandError, UnreachableError
from metalk8s_expand.runs import journal_record
from metalk8s_expand.runs.journal_record import KEY, NAME, NAMESPACE, JournalRecord
from metalk8s_expand.runs.lock_rules import LockLostError

log = logging.getLogger(__name__)


# API servers restart while the run adds control-plane nodes. The lock lasts longer than this.
RETRY_WINDOW_S = 20.0
PAUSE_S = 1.0
# A process that follows the run reads the journal this often, in seconds.
FOLLOWED_S = 1.0
# Such a process waits this long for an API server, which may restart during an expansion.
REQUEST_TIMEOUT_S = 120.0


class JournalWriter:
    """The journal of this run, which begins with ``new``. Others may ``read`` it at any time."""

    def __init__(self, kube: Kube, new: JournalRecord, clock: Clock) -> None:
        self._kube = kube
        self._clock = clock
        self._written = -math.inf
        self._gathers = self._is_behind = False
        self._stored = self._repeated(lambda: kube.config_map(NAMESPACE, NAME))
        self.now = journal_record.build_next_record(
            journal_record.parse_config_map(self._stored), new
        )

    @contextmanager
    def gathered(self) -> Iterator[None]:
        """Write what no later run needs at most once a second in this block.

        The block calls ``catch_up`` all the time.
        """
        self._gathers = True
        try:
            yield
        finally:
            self._gathers = False
            if self._is_behind:
                self.try_to_keep()

    def catch_up(self) -> None:
        """Write the steps that have begun or ended, if the last write was a second ago.

        The next call repeats a write that fails.
        """
        if self._is_behind and self._is_due:
            try:
                self._write()
            except ExpandError as error:
                log.info("the journal of the run is behind: %s", error.message)

    def reset(self, busy: Collection[str] = ()) -> None:
        """Record that no step of an earlier run is still running, except on these nodes."""
        self.now = self.now.reset(busy)
        self.keep()

    def step_started(self, node: str, step: str) -> None:
        """Record that a step of a node starts; the run calls this before the step.

        Raises LockLostError or UnreachableError if the step must not start.
        """
        self.now = self.now.step_started(node, step, self._clock.now())
        self._when_due(self.keep)

    def job_started(self, node: str, job: str) -> None:
        """Record a Salt job of the node's step; the run calls this before it starts the job."""
        self.now = self.now.job_started(node, job)
        self.keep()

    def node_created(self, node: str) -> None:
        """Record that the run creates a Node; the run calls this before it creates the Node."""
        self.now = self.now.node_created(node)
        self.keep()

    def record_learner(self, node: str, peer_url: str) -> None:
        """Record an etcd learner; the run calls this before it adds the learner."""
        self.now = self.now.record_learner(node, peer_url)
        self.keep()

    def forget_learner(self, node: str) -> None:
        """Record that the learner of a node was promoted or removed, with the next write."""
        self.now = self.now.forget_learner(node)

    def work_deferred(self, node: str, kinds: Collection[str]) -> None:
        """Record work that the run owes a node, with the next write: that of the node's job."""
        self.now = self.now.work_deferred(node, kinds)

    def work_done(self, kind: str, nodes: Collection[str]) -> None:
        """Record that one kind of deferred work is done for these nodes."""
        self.now = self.now.work_done(kind, nodes)
        self._when_due(self.try_to_keep)

    def node_claimed(self, node: str) -> None:
        """Record that a kubelet claimed the Node or that it is deleted, with the next write."""
        self.now = self.now.node_claimed(node)

    def deployment_settled(self, node: str) -> None:
        """Record that the node is deployed, or removed, with the next write."""
        self.now = self.now.deployment_settled(node)

    def node_finished(self, node: str, failure: str = "") -> None:
        """Record that the work on a node has ended: successfully, or with this failure."""
        self.now = self.now.node_finished(node, failure)
        self._when_due(self.try_to_keep)

    def node_stopped(self, node: str) -> None:
        """Record that the run has stopped between two steps of a node, which is no failure."""
        self.now = self.now.node_stopped(node)
        self._when_due(self.try_to_keep)

    def log_line(self, line: str) -> None:
        """Record a log line; the next write stores it."""
        self.now = self.now.log_line(line)

    def close(self, outcome: str) -> None:
        """Record the end and the outcome of the run."""
        self.now = self.now.closed(self._clock.now(), outcome)
        self.try_to_keep()

    def try_to_keep(self) -> None:
        """Write the journal, and log a warning if that fails."""
        try:
            self.keep()
        except ExpandError as error:
            log.warning("the journal of the run was not written: %s", error.message)

    def keep(self) -> None:
        """Write the journal.

        A write without a reply may have succeeded, so ``keep`` then reads who wrote last.
        """
        self._repeated(self._write)

    def _when_due(self, write: Callable[[], None]) -> None:
        """Write now, or leave it to ``catch_up`` if the last write was less than a second ago."""
        self._is_behind = True
        if self._is_due:
            write()

    @property
    def _is_due(self) -> bool:
        return not self._gathers or self._clock.monotonic() - self._written >= FOLLOWED_S

    def _write(self) -> None:
        self._written = self._clock.monotonic()
        try:
            self._stored = store_config_map(
                self._kube, NAMESPACE, NAME, {KEY: journal_record.serialize(self.now)}, self._stored
            )
            self._is_behind = False
        except (ConflictError, UnreachableError) as error:
            config_map = self._kube.config_map(NAMESPACE, NAME)
            record = journal_record.parse_config_map(config_map)
            if record is not None and record.epoch > self.now.epoch:
                raise LockLostError(
                    f"{record.title} is newer than this run, which stops before its next change",
                    hint="follow it: salt-run metalk8s_expand.status follow=True",
                ) from error
            self._stored = config_map
            raise

    def _repeated(self, attempt: Callable[[], Result]) -> Result:
        return retry_on_conflict(attempt, RETRY_WINDOW_S, lambda: PAUSE_S, self._clock)
