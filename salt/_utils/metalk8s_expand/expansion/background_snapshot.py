"""Take the etcd snapshot while the run does work that does not change etcd's members."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from metalk8s_expand.clients.child_process import ChildCall
from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.cluster.access import list_members
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import DeadlineError, raise_if_error
from metalk8s_expand.etcd.snapshots import backup as snapshots_backup
from metalk8s_expand.etcd.snapshots import snapshot_policy
from metalk8s_expand.etcd.snapshots.backup import COPY_TIMEOUT_S, predict_failure
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.steps import StepName

# A smaller database is saved within a few seconds. Waiting for that is better, because a failure
# then stops the run before it has changed anything.
MIN_BYTES = 100 * 2**20


class BackgroundSnapshot:
    """A snapshot that a child process is taking."""

    def __init__(self, run: RunContext, call: ChildCall[dict[str, Any]], timeout_s: float) -> None:
        self._run = run
        self._call = call
        self._deadline = run.clock.monotonic() + timeout_s

    def wait(self) -> Generator[None, None, dict[str, Any]]:
        """Return the snapshot's data for the report. Raises what ``etcd_snapshot.take`` raises."""
        while not self._call.is_done():
            self._run.ensure_not_stopped("during the snapshot")
            if self._run.clock.monotonic() > self._deadline:
                raise DeadlineError(
                    "the snapshot of etcd did not finish in time, so no member was added",
                    hint=f"check its file systems, or raise {snapshots_backup.SWITCH}:timeout_s",
                )
            yield None
        return self._call.result()

    def cancel(self) -> None:
        self._call.cancel()


def start(run: RunContext, settings: Settings, plan: Plan) -> BackgroundSnapshot | None:
    """Start the snapshot if other work can proceed meanwhile. Otherwise return None.

    Raises PreflightError if the snapshot cannot be stored, so that the run changes nothing.
    """
    policy = settings.etcd_snapshot
    if not policy.enabled or not _has_independent_work(plan):
        return None
    access = run.cluster.access()
    members = list_members(access) or []
    size = snapshot_policy.estimate_size(members) or 0
    etcd = access.etcd
    if etcd is None or size < MIN_BYTES:
        return None
    raise_if_error(predict_failure(policy, members))
    size_text = snapshot_policy.format_size(size)
    run.progress(
        "", snapshots_backup.STEP, f"saving a snapshot of etcd ({size_text}) in the background"
    )
    # The run's own clock renews the lock, which only the parent may do.
    call = ChildCall(
        lambda: snapshots_backup.take_snapshot(etcd, policy, run.progress.run, Clock())
    )
    return BackgroundSnapshot(run, call, policy.timeout_s + COPY_TIMEOUT_S)


def _has_independent_work(plan: Plan) -> bool:
    if any(item.has(StepName.PREPARE) for item in plan.nodes):
        return True
    has_workers = any(item.changes_node for item in plan.workers)
    return has_workers and not plan.workers_wait and plan.canary is None
