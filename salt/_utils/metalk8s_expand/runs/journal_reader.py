"""Read the journal, to show or follow a run from another process."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from metalk8s_expand.clients.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.lease import LeaseClient
from metalk8s_expand.console.formatting import format_count
from metalk8s_expand.errors import DeadlineError, UnreachableError
from metalk8s_expand.runs import journal_record, lock_rules
from metalk8s_expand.runs.journal import FOLLOWED_S, REQUEST_TIMEOUT_S
from metalk8s_expand.runs.journal_record import NAME, NAMESPACE, JournalRecord
from metalk8s_expand.runs.lock_holder import HolderWatch, is_alive
from metalk8s_expand.runs.lock_rules import Lease


def read_journal(kube: Kube) -> JournalRecord | None:
    """Return the journal of the active run or, if no run is active, of the last one."""
    return journal_record.parse_config_map(kube.config_map(NAMESPACE, NAME))


def describe_current_run(kube: Kube, leases: LeaseClient, now: float) -> dict[str, Any] | None:
    """Return the active or interrupted run as a JSON-ready mapping.

    None if there is no run or the last run has ended. ``now`` is in seconds since the epoch.
    """
    record = read_journal(kube)
    if record is None or record.ended is not None:
        return None
    lease = lock_rules.parse_lease(leases.get())
    alive = lease is not None and lease.run == record.run and is_alive(lease, now)
    doing = {}
    for name, step in record.nodes.items():
        doing[name] = {
            "step": step.step,
            "seconds": round(now - step.since, 1),
            "job": step.job or None,
            # The run leaves such a node alone, or waits for its job.
            "earlier_run": name not in record.doing_now,
        }
    return {
        "run": record.run,
        "doing": record.doing,
        "host": record.host,
        "started": record.started,
        "alive": alive,
        "stop": lease.stop if alive and lease else "",
        "nodes": doing,
        "failed": dict(record.failed),
        "finished": record.finished,
    }


def render_current_run(now: Mapping[str, Any] | None) -> str:
    """Return the run of ``current`` as text for people; empty if there is none."""
    if now is None:
        return ""
    title = f"Run {now['run']} ({now['doing']}, on {now['host']})"
    state = "is active" if now["alive"] else "was interrupted; the same command resumes it"
    asked = f", asked to stop: {now['stop']}" if now["stop"] else ""
    steps = []
    for name, step in now["nodes"].items():
        job = f", job {step['job']}" if step["job"] else ""
        earlier = " of an earlier run" if step["earlier_run"] else ""
        steps.append(f"- {name}: {step['step']}{earlier} for {step['seconds']:.0f} s{job}")
    failed = [f"- {name}: FAILED: {reason}" for name, reason in now["failed"].items()]
    done = format_count(now["finished"], "node is", "nodes are")
    return "\n".join([f"{title} {state}{asked}; {done} done", *steps, *failed])


def follow_run(
    kube: Kube,
    leases: LeaseClient,
    tell: Callable[[str], None],
    clock: Clock,
    show: Callable[[Callable[[], JournalRecord | None]], None] = lambda record: None,
) -> None:
    """Print every log line of the active run until the run ends.

    ``show`` receives a function that returns the newest record of the run, for a display.
    Raises DeadlineError if the run renews its Lease no longer or does not hold it.
    """
    watch = HolderWatch()
    first = _look(kube, leases, clock, watch)
    if first is None or first.ended is not None:
        tell("No run is active.")
        return
    tell(f"{first.title}, since {clock.now() - first.started:.0f} s:")
    record: JournalRecord | None = first
    newest = first
    printed = 0
    show(lambda: newest)

    def attempt() -> str | Pending:
        nonlocal printed, record, newest
        if record is None:
            record = _look(kube, leases, clock, watch)
        if record is None or record.run != first.run:
            return f"{first.title} is over, another run has started"
        newest = record
        for line in record.since(printed):
            tell(line)
        printed = record.told
        if record.ended is None:
            record = None
            return Pending(())
        return (
            f"{first.title} has {record.outcome}. Its report: salt-run metalk8s_expand.report"
            f" {first.run}"
        )

    # A run may take hours. If it renews its Lease no longer, ``_look`` raises.
    tell(poll_until(Wait("the run to end", math.inf, interval=FOLLOWED_S), attempt, clock))


def _look(
    kube: Kube, leases: LeaseClient, clock: Clock, watch: HolderWatch
) -> JournalRecord | None:
    """Return the journal, after a wait of at most ``ANSWER_S`` seconds for the API server.

    Raises DeadlineError if the run does not hold the Lease, or renews it no longer.
    """

    def answers() -> tuple[JournalRecord | None, Lease | None] | Pending:
        try:
            return read_journal(kube), lock_rules.parse_lease(leases.get())
        except UnreachableError as error:
            if not error.retry:
                raise
            return Pending((), error)

    wait = Wait("the API server", REQUEST_TIMEOUT_S, interval=FOLLOWED_S)
    record, lease = poll_until(wait, answers, clock)
    if record is None or record.ended is not None:
        return record
    if lease is None or lease.run != record.run or watch.is_gone(lease, clock.monotonic()):
        raise DeadlineError(
            f"{record.title} does not renew its lock any longer: it was killed, or its host is"
            " down",
            hint="run its command again with wait_s=90: it takes over and resumes the run",
            log=f"/var/log/salt/master on {record.host}",
        )
    return record
