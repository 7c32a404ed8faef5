"""Take the etcd snapshot while the run does work that does not change etcd's membership.

A run is one execution of the ``expand`` command, which adds nodes to the cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Generator
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.etcd.snapshots import backup, snapshot_policy
from metalk8s_expand.cluster.etcd.snapshots.backup import SnapshotReport
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.platform.child_process import ChildCall
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import DeadlineError, raise_if_error
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.steps import StepName

log = logging.getLogger(__name__)

# A smaller database is saved within a few seconds. It is better to wait for that, because a failure
# then stops the run before it has changed anything.
MIN_DATABASE_BYTES = 100 * 2**20


class BackgroundSnapshot:
    """An etcd snapshot that a child process is taking while the run continues."""

    def __init__(
        self,
        run: RunContext,
        child: ChildCall[SnapshotReport],
        messages: Connection,
        timeout_s: float,
    ) -> None:
        self._run = run
        self._child = child
        self._messages = messages
        self._deadline = run.clock.monotonic() + timeout_s
        # In seconds since the epoch. ``finished`` is None while the child is running.
        self.started = run.clock.now()
        self.finished: float | None = None

    def report_progress(self) -> None:
        """Print the progress messages that the child has sent, and note when it finishes."""
        if self.finished is None and self._child.is_done():
            self.finished = self._run.clock.now()
        # The child closes the pipe when it exits.
        with suppress(EOFError):
            while self._messages.poll():
                self._run.progress("", backup.STEP, self._messages.recv())

    def wait(self) -> Generator[None, None, SnapshotReport]:
        """Yield until the snapshot is saved, and return its details for the report.

        An error in the child process is raised here.
        """
        while not self._child.is_done():
            self._run.ensure_not_stopped("during the snapshot")
            if self._run.clock.monotonic() > self._deadline:
                raise DeadlineError(
                    "the etcd snapshot did not finish in time, so no member was added",
                    code="snapshot-timeout",
                    hint=f"check its file systems, or raise {backup.PILLAR_PATH}:timeout_s",
                )
            yield None
        self.report_progress()
        return self._child.result()

    def cancel(self) -> None:
        self._child.cancel()
        self._messages.close()


def start(run: RunContext, settings: Settings, plan: Plan) -> BackgroundSnapshot | None:
    """Start an etcd snapshot in a child process, or return None if that would save no time.

    None is returned if snapshots are disabled, the database is small, or the run has nothing else
    to do in the meantime. No snapshot has then been started, and it is up to the caller to take one
    in the foreground. Raises PreflightError if the snapshot cannot be stored, so that the run
    changes nothing.
    """
    policy = settings.etcd_snapshot
    if not policy.enabled or not _has_independent_work(plan):
        return None
    members = run.cluster.list_members() or []
    size = snapshot_policy.estimate_size(members) or 0
    etcd = run.cluster.connect_etcd()
    if etcd is None or size < MIN_DATABASE_BYTES:
        log.debug("no background snapshot for an etcd database of %d bytes", size)
        return None
    raise_if_error(backup.predict_failure(policy, members))
    size_text = snapshot_policy.format_size(size)
    run.progress("", backup.STEP, f"saving a snapshot of etcd ({size_text}) in the background")
    # Only the parent process may write to the terminal and the journal.
    receiver, sender = Pipe(duplex=False)

    def send_progress(node: str, step: str, message: str) -> None:
        sender.send(message)

    # Use a plain clock: the run's clock renews the lock, which only the parent process may do.
    with sender:
        child = ChildCall(
            lambda: backup.take_snapshot(etcd, policy, run.progress.run, Clock(), send_progress)
        )
    return BackgroundSnapshot(run, child, receiver, policy.timeout_s + backup.COPY_TIMEOUT_S)


def _has_independent_work(plan: Plan) -> bool:
    """Return whether the plan has work that can start before the first etcd member is added."""
    if any(node_plan.has_step(StepName.PREPARE) for node_plan in plan.nodes):
        return True
    has_workers = any(worker.changes_node for worker in plan.workers)
    return has_workers and not plan.workers_wait and plan.canary is None
