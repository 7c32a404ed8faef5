"""Show or follow a run from another process.

The journal says what the run is doing. Only the Lease says whether the run is still alive.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.errors import DeadlineError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube, LeaseClient
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import (
    RUNNER_PREFIX,
    Command,
    Hint,
    MessageList,
    Notice,
    build_command,
    label_with_node,
    to_notice,
)
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.journal import record as journal_record
from metalk8s_expand.runs.journal.record import NAME, NAMESPACE, JournalRecord
from metalk8s_expand.runs.journal.writer import UPDATE_INTERVAL_S
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.holder import HolderWatch, is_alive
from metalk8s_expand.runs.locking.rules import Lease
from metalk8s_expand.runs.output.lines import LogLine

# How long to wait for the API server while following a run. It may restart as nodes are added.
API_SERVER_TIMEOUT_S = 120.0

# An active or interrupted run, as ``status`` returns it in ``now``.
CurrentRunData = Mapping[str, Any]


def read_journal(kube: Kube) -> JournalRecord | None:
    """Return the journal of the active or last run, or None if there is no valid one."""
    return journal_record.parse_config_map(kube.config_map(NAMESPACE, NAME))


def read_unfinished(kube: Kube, declared: Collection[str]) -> unfinished.UnfinishedByNode:
    """Return the operation that owns each node, including those of an active run."""
    record = read_journal(kube)
    has_any = record and record.collect(lambda node: node.removal or node.reboot)
    nodes = {get_name(node_obj): node_obj for node_obj in (kube.nodes() if has_any else ())}
    return unfinished.select_open(record, nodes, declared)


def describe_unfinished(
    cluster: ClusterContext, works: unfinished.UnfinishedByNode, now: float
) -> list[Notice]:
    """Return a message about each node, which says whether a run is still working on it."""
    run = describe_current_run(cluster.kube, cluster.leases(), now) if works else None
    active = run if run and run["alive"] else None

    def describe(work: unfinished.Unfinished) -> Notice:
        if isinstance(work, unfinished.UnfinishedReboot):
            is_active = work.name in list_nodes_in_progress(active)
        else:
            is_active = active is not None and work.intent.run == active["run"]
        if not is_active:
            return unfinished.describe(work)
        follow = build_command("status", follow=True)
        message = Hint(f"its {work.noun} is in progress; follow it: ", follow)
        return label_with_node("node-in-progress", work.name, message)

    return list(map(describe, works.values()))


def list_nodes_in_progress(run: CurrentRunData | None) -> set[str]:
    """The steps that an interrupted command has left do not count: they would hide problems."""
    if not run or not run["alive"]:
        return set()
    return {name for name, step in run["nodes"].items() if not step["earlier_run"]}


def describe_current_run(kube: Kube, leases: LeaseClient, now: float) -> CurrentRunData | None:
    record = read_journal(kube)
    if record is None or record.ended is not None:
        return None
    lease = rules.parse_lease(leases.get())
    alive = lease is not None and lease.run == record.run and is_alive(lease, now)
    nodes = {
        name: {
            "step": step.step,
            "seconds": round(now - step.since, 1),
            "job": step.job or None,
            "earlier_run": step.since < record.started,
        }
        for name, step in record.steps.items()
    }
    return {
        "run": record.run,
        "doing": record.command,
        "host": record.host,
        "started": record.started,
        "alive": alive,
        "stop": lease.stop if alive and lease else "",
        "nodes": nodes,
        "failed": record.collect(lambda node: node.failure),
        "finished": record.finished,
    }


def render_current_run(
    run: CurrentRunData | None, command: str | None = None, is_called_off: bool = False
) -> MessageList | None:
    """``command`` resumes the run. The journal only has its function and nodes, not ``plan=``."""
    if run is None:
        return None
    state = "is active" if run["alive"] else "was interrupted"
    if run["stop"]:
        state += f", asked to stop: {run['stop']}"
    finished = format_count(run["finished"], "node is", "nodes are")
    title = f"Run {run['run']} ({run['doing']}, on {run['host']}) {state}; {finished} done"
    messages = []
    for name, step in run["nodes"].items():
        origin = " of an earlier run" if step["earlier_run"] else ""
        job = f", job {step['job']}" if step["job"] else ""
        message = f"{step['step']}{origin} for {step['seconds']:.0f} s{job}"
        messages.append(label_with_node("node-in-progress", name, message))
    for name, reason in run["failed"].items():
        messages.append(label_with_node("node-failed", name, f"FAILED: {reason}"))
    if not run["alive"] and not is_called_off:
        resume = Command(command) if command else "repeat its command"
        messages.append(to_notice(Hint("to resume it: ", resume)))
    return MessageList(title, messages)


def follow_run(
    kube: Kube,
    leases: LeaseClient,
    print_line: Callable[[LogLine], None],
    clock: Clock,
    start_display: Callable[[Callable[[], JournalRecord | None]], None] = lambda get_record: None,
) -> None:
    """Pass each progress line of the active run to ``print_line`` until the run ends.

    If a run is active, ``start_display`` is called once, with a function that returns the most
    recently read journal. Raises DeadlineError if the run loses its Lease or stops renewing it.
    """
    watch = HolderWatch()
    first = _read_live_journal(kube, leases, clock, watch)
    if first is None or first.ended is not None:
        print_line(LogLine("No run is active."))
        return
    print_line(LogLine(f"{first.description}, since {clock.now() - first.started:.0f} s:"))
    latest, printed_count = first, 0
    start_display(lambda: latest)
    # There is no timeout, because a run may take hours. A dead run is detected through its Lease.
    while True:
        for line in latest.get_lines_after(printed_count):
            print_line(line)
        printed_count = latest.line_count
        if latest.ended is not None:
            command = f"{RUNNER_PREFIX}report {first.run}"
            print_line(LogLine(f"{first.description} has {latest.outcome}. Its report: {command}"))
            return
        clock.sleep(UPDATE_INTERVAL_S)
        record = _read_live_journal(kube, leases, clock, watch)
        if record is None or record.run != first.run:
            print_line(LogLine(f"{first.description} is over, another run has started"))
            return
        latest = record


def _read_live_journal(
    kube: Kube, leases: LeaseClient, clock: Clock, watch: HolderWatch
) -> JournalRecord | None:
    """Raises DeadlineError if the run has not ended, but no longer renews its Lease."""

    def read_journal_and_lease() -> tuple[JournalRecord | None, Lease | None] | Pending:
        try:
            return read_journal(kube), rules.parse_lease(leases.get())
        except UnreachableError as error:
            if not error.retry:
                raise
            return Pending((), error)

    wait = Wait("the API server", API_SERVER_TIMEOUT_S, interval=UPDATE_INTERVAL_S)
    record, lease = poll_until(wait, read_journal_and_lease, clock)
    if record is None or record.ended is not None:
        return record
    if lease is None or lease.run != record.run or watch.is_gone(lease, clock.monotonic()):
        raise DeadlineError(
            f"{record.description} has stopped renewing its lock: it was killed, or its host"
            " is down",
            code="run-dead",
            hint="run its command again with wait_s=90: it takes over and resumes the run",
            log=f"/var/log/salt/master on {record.host}",
        )
    return record
