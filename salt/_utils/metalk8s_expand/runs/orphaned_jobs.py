"""Find the Salt jobs that an interrupted run left behind, and wait for them or kill them.

An orchestration is a separate process that outlives a killed runner, and a minion completes its
state job even after both have died. States applied to the node in the meantime would fail, or make
the same change concurrently. So a failed orchestration does not prove that the job on the node has
finished: only the minion can confirm that.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform import clock
from metalk8s_expand.platform.clock import Pending, Task, Wait
from metalk8s_expand.platform.errors import LockedError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import Command, Hint, Notice, build_command, to_notice
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import JournalRecord

log = logging.getLogger(__name__)

ORCHESTRATION_POLL_INTERVAL_S = 1.0
# Minions are polled less often, because an unresponsive one delays each query by several seconds.
MINION_POLL_INTERVAL_S = 5.0
# How long an unresponsive minion is presumed busy. If the master was killed too, minions reconnect
# within about ten seconds (recon_max), and learn of its new session key only from its next message.
RECONNECT_TIMEOUT_S = 30.0
QUERY_TIMEOUT_S = 20.0
KILL_TIMEOUT_S = 30.0
# A minion's response is untrusted, so its size is limited.
MAX_DESCRIPTION_LENGTH = 200
MAX_JOBS_PER_NODE = 10
_WAIT_HINT = "wait for them to finish, then run the same command again"

# Descriptions of running jobs, by node.
JobsByNode = Mapping[str, Sequence[str]]
# The key in JobsByNode for orchestrations that cannot be attributed to a node.
UNKNOWN_NODE = ""


class JobWatch:
    """Polls minions for running state jobs, since only a minion knows whether its job has finished.

    An unresponsive minion may still be running a job: it could be overloaded, or not yet
    reconnected to the master. After ``RECONNECT_TIMEOUT_S`` without a response it counts as idle,
    on the assumption that it is dead or was never started.
    """

    def __init__(self, run: RunContext) -> None:
        self._run = run
        self._started_at = run.clock.monotonic()
        self._last_response_at: dict[str, float] = {}
        # The minions that did not respond to the last query.
        self.unresponsive: set[str] = set()
        # The result of the last query.
        self.jobs: dict[str, dict[str, str]] = {}

    def query(self, nodes: Collection[str]) -> dict[str, dict[str, str]]:
        """Return the state jobs by node and job ID. Without an accepted key, a host has none."""
        minions = self._run.cluster.minions()
        self.unresponsive = set(nodes)
        with self._run.keep_alive():
            responses = minions.run_job(
                sorted(nodes), "saltutil.running", [], limit_s=QUERY_TIMEOUT_S
            )
        self._last_response_at.update(dict.fromkeys(responses, self._run.clock.monotonic()))
        self.unresponsive = minions.accepted(nodes).difference(responses)

        found = {node: _parse_state_jobs(node, responses[node]) for node in sorted(responses)}
        self.jobs = {node: jobs for node, jobs in found.items() if jobs}
        return self.jobs

    def list_possibly_busy(self) -> list[str]:
        cutoff = self._run.clock.monotonic() - RECONNECT_TIMEOUT_S
        last = self._last_response_at
        return sorted(
            node for node in self.unresponsive if last.get(node, self._started_at) > cutoff
        )

    def pause(self) -> Task[None]:
        yield MINION_POLL_INTERVAL_S


def wait_for_jobs(
    run: RunContext,
    timeout: float,
    selected_nodes: Collection[str],
    skip_busy_nodes: bool,
    while_waiting: Callable[[RunContext], None] = lambda run: None,
) -> dict[str, str]:
    """Wait up to ``timeout`` seconds for the jobs of earlier runs on the selected nodes to finish.

    On timeout, raise LockedError or, with ``skip_busy_nodes``, return a description of the
    remaining jobs by node. An orchestration whose node is unknown always causes an error.
    ``while_waiting`` is called twice a second.
    """
    task = _poll_jobs(run, timeout, selected_nodes, skip_busy_nodes)
    return clock.run_task(clock.call_while_waiting(task, lambda: while_waiting(run)), run.clock)


def _poll_jobs(
    run: RunContext, timeout: float, selected_nodes: Collection[str], skip_busy_nodes: bool
) -> Task[dict[str, str]]:
    steps = run.journal.record.steps
    deadline = run.clock.monotonic() + timeout
    nodes_by_job = {step.job: node for node, step in steps.items() if step.job}
    nodes = set(steps).intersection(selected_nodes)
    wait_until_idle = partial(_wait_until_idle, run, skip_busy_nodes)
    busy = yield from wait_until_idle(
        partial(_list_orchestrations, run, nodes_by_job, nodes),
        lambda: Hint(f"{_WAIT_HINT}; if an orchestration is stuck, ", running_jobs.KILL_HINT),
        ORCHESTRATION_POLL_INTERVAL_S,
        deadline,
    )
    if others := nodes.difference(busy):
        watch = JobWatch(run)
        # However short the timeout is, give unresponsive minions time to reconnect.
        deadline = max(deadline, run.clock.monotonic() + RECONNECT_TIMEOUT_S)
        list_jobs, advise = partial(_list_state_jobs, watch, others), partial(_advise, watch)
        busy |= yield from wait_until_idle(list_jobs, advise, MINION_POLL_INTERVAL_S, deadline)
    return busy


def select_etcd_nodes(kube: Kube, record: JournalRecord, names: Collection[str]) -> list[str]:
    """Return the nodes whose jobs may change etcd's members.

    A Node has its role labels before any job starts on it. A node with a learner in the journal
    counts too, because its Node may have been deleted.
    """
    if not names:
        return []
    labeled = kube.nodes(roles.format_label_key(roles.ETCD))
    etcd_names = {*map(get_name, labeled), *record.all_learners}
    return sorted(etcd_names.intersection(names))


def find_membership_conflict(run: RunContext, node: str) -> LockedError | None:
    """Return an error if an earlier run's job may still be adding another node to etcd.

    The check that a change preserves the quorum only holds for the members that it has seen.
    """
    other_nodes = select_etcd_nodes(run.cluster.kube, run.journal.record, run.busy.keys() - {node})
    if not other_nodes:
        return None
    return LockedError(
        f"an interrupted run is still deploying {', '.join(other_nodes)}, and etcd may change only"
        " one member at a time",
        code="membership-change-in-progress",
        node=node,
        problems=[to_notice(run.busy[name]) for name in other_nodes],
        # Killing the job could leave etcd with a voter that never starts. A removal handles that.
        hint=Hint(
            "wait for the job to finish, then run the same command again; if it is stuck, remove"
            " its node: ",
            build_command("remove_node", other_nodes[0]),
        ),
    )


def kill_jobs(run: RunContext, node: str) -> Notice:
    """Kill an earlier run's jobs for a node that is to be removed, and return a note.

    Raises LockedError if the orchestration survives. A state job that does ends with the wipe.
    """
    step = run.journal.record.get(node).step
    run.lock.check()
    run.progress(node, "resume", f"stopping the jobs of an interrupted run: {run.busy[node]}")
    if step and step.job:
        kill_orchestration(run, node, step.job)
    for job_id in JobWatch(run).query([node]).get(node, ()):
        log.debug("node %s: killing state job %s", node, sanitize(job_id, MAX_DESCRIPTION_LENGTH))
        with run.keep_alive():
            minions = run.cluster.minions()
            minions.run_job([node], "saltutil.kill_job", [job_id], limit_s=QUERY_TIMEOUT_S)
    job = run.busy.pop(node)
    return to_notice(f"the removal stopped a job of an earlier run: {job}")


def kill_orchestration(run: RunContext, node: str, job_id: str) -> None:
    def kill_processes() -> bool | Pending:
        # Each of a job's processes is listed only after the previous one has exited.
        survivors = []
        for runner in running_jobs.list_runners(run.cluster.opts):
            if runner.runs_job(job_id):
                log.debug("node %s: killing process %s of job %s", node, runner.pid, job_id)
                running_jobs.kill(runner)
                survivors.append(to_notice(f"process {runner.pid} still runs"))
        return Pending(survivors) if survivors else True

    wait = Wait(
        f"job {job_id} to stop",
        KILL_TIMEOUT_S,
        node=node,
        hint="wait for the killed process to exit, then run the same command again",
        error=LockedError,
        code="earlier-job-running",
    )
    clock.poll_until(wait, kill_processes, run.clock)


def _list_orchestrations(
    run: RunContext, nodes_by_job: Mapping[str, str], nodes: Collection[str]
) -> JobsByNode:
    """Describe this extension's orchestrations for ``nodes``, and those of ``UNKNOWN_NODE``."""
    jobs: dict[str, list[str]] = {}
    for runner in running_jobs.list_runners(run.cluster.opts):
        matches = (node for job_id, node in nodes_by_job.items() if runner.runs_job(job_id))
        node = next(matches, UNKNOWN_NODE)
        if node in nodes or (node == UNKNOWN_NODE and runner.is_ours):
            job = f", job {runner.job}" if runner.job else ""
            description = f"an orchestration, process {runner.pid} on this master{job}"
            jobs.setdefault(node, []).append(description)
    return jobs


def _list_state_jobs(watch: JobWatch, nodes: Collection[str]) -> JobsByNode:
    jobs = {node: list(node_jobs.values()) for node, node_jobs in watch.query(nodes).items()}
    for node in watch.list_possibly_busy():
        jobs[node] = [f"possibly a job on {node}, whose minion does not respond"]
    return jobs


def _wait_until_idle(
    run: RunContext,
    skip_busy_nodes: bool,
    list_jobs: Callable[[], JobsByNode],
    build_hint: Callable[[], Hint],
    interval: float,
    deadline: float,
) -> Task[dict[str, str]]:
    announced_jobs: JobsByNode = {}

    def check_jobs() -> dict[str, str] | Pending:
        nonlocal announced_jobs
        jobs = list_jobs()
        if not jobs:
            return {}
        descriptions = [job for node_jobs in jobs.values() for job in node_jobs]
        if jobs != announced_jobs:
            announced_jobs = jobs
            message = "waiting for jobs of an interrupted run: " + "; ".join(descriptions)
            run.progress("", "resume", message)
        if run.clock.monotonic() < deadline:
            run.ensure_not_stopped()
        elif skip_busy_nodes and UNKNOWN_NODE not in jobs:
            return {node: "; ".join(node_jobs) for node, node_jobs in jobs.items()}
        error = LockedError(
            "jobs of an interrupted run are still active, so nothing was started",
            code="earlier-job-running",
            problems=[to_notice(description) for description in descriptions],
            hint=build_hint(),
            log="/var/log/salt/master; /var/log/salt/minion on the node",
        )
        return Pending((), error)

    timeout = max(0.0, deadline - run.clock.monotonic())
    wait = Wait("jobs of an earlier run", timeout, interval=interval)
    return (yield from clock.poll(wait, check_jobs, run.clock))


def _advise(watch: JobWatch) -> Hint:
    for node, jobs in watch.jobs.items():
        job_id = sanitize(next(iter(jobs)), MAX_DESCRIPTION_LENGTH)
        command = Command(shlex.join(["salt", node, "saltutil.kill_job", job_id]))
        # Killing the job could leave etcd with a voter that never starts. A removal handles that.
        return Hint(
            f"{_WAIT_HINT}; to kill a job that is stuck, unless {node} is an etcd node: ",
            command,
            "; remove an etcd node instead: ",
            build_command("remove_node", node),
        )
    # A minion that does not respond would not receive the command.
    return Hint(_WAIT_HINT)


def _parse_state_jobs(node: str, response: object) -> dict[str, str]:
    # A minion may respond with an error message instead of a list.
    entries = response if isinstance(response, list) else []
    jobs = [
        j for j in entries if isinstance(j, Mapping) and str(j.get("fun", "")).startswith("state.")
    ]
    return {str(job.get("jid")): _describe_state_job(node, job) for job in jobs[:MAX_JOBS_PER_NODE]}


def _describe_state_job(node: str, job: Mapping[str, Any]) -> str:
    description = f"job {job.get('jid')} ({job.get('fun')}) on {node}"
    if job.get("schedule"):
        description += ", started by the minion's schedule"
    elif job.get("tgt") == "salt-call":
        description += ", started on the node with salt-call"
    elif job.get("user"):
        description += f", started by {job['user']}"
    return sanitize(description, MAX_DESCRIPTION_LENGTH)
