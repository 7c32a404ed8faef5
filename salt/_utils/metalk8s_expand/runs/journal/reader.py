"""Show or follow a run from another process.

The journal says what the run is doing. Only the Lease says whether the run is still alive.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, TypedDict, cast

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
from metalk8s_expand.runs.unfinished import (
    Unfinished,
    UnfinishedByNode,
    UnfinishedReboot,
    select_open,
)

# How long to wait for the API server while following a run. It may restart as nodes are added.
API_SERVER_TIMEOUT_S = 120.0


class CurrentStepData(TypedDict):
    """The step in progress on a node, as ``status`` returns it."""

    step: str
    # How long the step has been running.
    seconds: float
    # The ID of the step's Salt job.
    job: str | None
    # Whether an earlier run started the step. The current run skips the node or waits for the job.
    earlier_run: bool


class CurrentRunData(TypedDict):
    """An active or interrupted run, as ``status`` returns it."""

    run: str
    # The command and its nodes.
    doing: str
    host: str
    # In seconds since the epoch.
    started: float
    # False if the run was interrupted.
    alive: bool
    # Who asked the run to stop, or an empty string.
    stop: str
    nodes: dict[str, CurrentStepData]
    # The reason for each failure, by node.
    failed: dict[str, str]
    # The number of nodes that finished successfully.
    finished: int


def read_journal(kube: Kube) -> JournalRecord | None:
    """Read the journal of the active or most recent run.

    Return None if the ConfigMap does not exist or its content is invalid.
    """
    return journal_record.parse_config_map(kube.config_map(NAMESPACE, NAME))


def read_unfinished(kube: Kube, declared: Collection[str]) -> UnfinishedByNode:
    """Return the operation that owns each node, including those of an active run."""
    record = read_journal(kube)
    has_any = record and record.collect(lambda node: node.removal or node.reboot)
    nodes = kube.nodes() if has_any else []
    return select_open(record, {get_name(node_obj): node_obj for node_obj in nodes}, declared)


def describe_unfinished(
    cluster: ClusterContext, works: UnfinishedByNode, now: float
) -> list[Notice]:
    """Return a message about each node, which says whether a run is still working on it."""
    run = describe_current_run(cluster.kube, cluster.leases(), now) if works else None
    active = run if run and run["alive"] else None

    def describe(work: Unfinished) -> Notice:
        if isinstance(work, UnfinishedReboot):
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
    """Describe the active or interrupted run, or return None if there is none.

    ``now`` is in seconds since the epoch.
    """
    record = read_journal(kube)
    if record is None or record.ended is not None:
        return None
    lease = rules.parse_lease(leases.get())
    alive = lease is not None and lease.run == record.run and is_alive(lease, now)

    current_steps = record.current_steps
    nodes: dict[str, CurrentStepData] = {}
    for name, step in record.steps.items():
        nodes[name] = {
            "step": step.step,
            "seconds": round(now - step.since, 1),
            "job": step.job or None,
            "earlier_run": name not in current_steps,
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
    data: Mapping[str, Any] | None, command: str | None = None, is_called_off: bool = False
) -> MessageList | None:
    """Format a run's status as a title and a message for each node in progress or failed.

    ``data`` is the result of ``describe_current_run``. If it is None, so is the return value.
    ``command`` resumes the run. The journal only has its function and nodes, without ``plan=``.
    """
    if data is None:
        return None
    run = cast(CurrentRunData, data)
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
    latest = first
    printed_count = 0
    is_first_poll = True
    start_display(lambda: latest)

    def print_new_lines() -> str | Pending:
        """Print any new lines. Return the final message if the run is over, or else ``Pending``."""
        nonlocal latest, printed_count, is_first_poll
        if not is_first_poll:
            record = _read_live_journal(kube, leases, clock, watch)
            if record is None or record.run != first.run:
                return f"{first.description} is over, another run has started"
            latest = record
        is_first_poll = False

        for line in latest.get_lines_after(printed_count):
            print_line(line)
        printed_count = latest.line_count
        if latest.ended is None:
            return Pending(())
        report_command = f"{RUNNER_PREFIX}report {first.run}"
        return f"{first.description} has {latest.outcome}. Its report: {report_command}"

    # There is no timeout, because a run may take hours. A dead run is detected through its Lease.
    wait = Wait("the run to end", math.inf, interval=UPDATE_INTERVAL_S)
    print_line(LogLine(poll_until(wait, print_new_lines, clock)))


def _read_live_journal(
    kube: Kube, leases: LeaseClient, clock: Clock, watch: HolderWatch
) -> JournalRecord | None:
    """Read the journal, and check that the run has not died.

    Wait for the API server if necessary. Return None if there is no valid journal. Raises
    DeadlineError if the run has not ended, but has lost its Lease or stopped renewing it.
    """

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
