"""Find the jobs that still work on a node, and wait for their end.

An orchestration is a separate process that outlives a killed runner, and a minion completes its
state job even after both are dead. If a run applied states to the node at the same time, they would
fail or make the same change concurrently. An error of an orchestration therefore says nothing about
the end of its job: only the minion does.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from metalk8s_expand.clients.clock import Pending, Wait, poll_until
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.salt import running_jobs
from metalk8s_expand.cluster import running_operations
from metalk8s_expand.errors import LockedError
from metalk8s_expand.nodes import roles
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.sanitize import sanitize

POLL_S = 1.0
# A minion that does not answer costs a few seconds per query, so the run queries minions less
# often.
ASK_S = 5.0
# If the master was killed too, its minions connect again within some ten seconds (recon_max), and
# only the first message to one of them shows it that the master has a new session key.
RECONNECT_S = 30.0
# The longest time for one question. A thread renews the lock meanwhile.
ANSWER_S = 20.0
KILL_TIMEOUT_S = 30.0
# A minion may answer anything. The most characters of a job's title, and the most jobs of a node.
LONGEST = 200
MOST_JOBS = 10

# The titles of the running jobs, by node.
Jobs = Mapping[str, Sequence[str]]


class JobWatch:
    """The state jobs of minions, question after question. It alone decides that they have ended.

    A silent minion may run a job, and be busy or not connected to the master again. ``RECONNECT_S``
    after its last answer it counts as idle, because it is dead or was never started. ``silent`` are
    the minions without an answer to the last question.
    """

    def __init__(self, run: RunContext) -> None:
        self._run, self._began = run, run.clock.monotonic()
        self._heard: dict[str, float] = {}
        self.silent: set[str] = set()

    def ask(self, nodes: Collection[str]) -> dict[str, dict[str, str]]:
        """Return the titles of the state jobs that run on these nodes now, by node and job.

        A host whose key the master has not accepted has no job of this master. Raises
        UnreachableError if no master can send the question.
        """
        master = self._run.cluster.minions()
        self.silent = set(nodes)
        with self._run.lock.renewing(2 * ANSWER_S):
            answers = master.ask(sorted(nodes), "saltutil.running", [], limit_s=ANSWER_S)
        self._heard.update(dict.fromkeys(answers, self._run.clock.monotonic()))
        self.silent = master.accepted(nodes).difference(answers)
        running: dict[str, dict[str, str]] = {}
        for name, jobs in sorted(answers.items()):
            # A minion may answer with an error text instead of a list.
            for job in jobs if isinstance(jobs, list) else ():
                if isinstance(job, Mapping) and str(job.get("fun", "")).startswith("state."):
                    running.setdefault(name, {})[str(job.get("jid"))] = _title_of_state(name, job)
                    if len(running[name]) == MOST_JOBS:
                        break
        return running

    def undecided(self) -> list[str]:
        """Return the silent minions that do not count as idle yet."""
        since = self._run.clock.monotonic() - RECONNECT_S
        return sorted(name for name in self.silent if self._heard.get(name, self._began) > since)

    def pause(self) -> Iterator[None]:
        """Yield until the next question is due."""
        due = self._run.clock.monotonic() + ASK_S
        while self._run.clock.monotonic() < due:
            yield


def wait_for_jobs(
    run: RunContext, timeout: float, chosen: Collection[str], gives_up: bool
) -> dict[str, str]:
    """Wait at most ``timeout`` seconds until the jobs of earlier runs on these nodes have ended.

    If a job still runs then, the function raises LockedError, or with ``gives_up`` returns the jobs
    by node. It always raises for an orchestration whose node is unknown.
    """
    before, deadline = run.journal.now, run.clock.monotonic() + timeout
    owners = {step.job: name for name, step in before.nodes.items() if step.job}
    nodes = before.nodes.keys() & set(chosen)

    def orchestrations() -> Jobs:
        found: dict[str, list[str]] = {}
        for runner in running_jobs.list_runners(run.cluster.opts):
            if running_operations.is_ours(runner, set(owners)):
                node = next((name for job, name in owners.items() if runner.does(job)), "")
                if not node or node in nodes:
                    job = f", job {runner.job}" if runner.job else ""
                    title = f"an orchestration, process {runner.pid} on this master{job}"
                    found.setdefault(node, []).append(title)
        return found

    busy = _wait_for_none(run, orchestrations, POLL_S, deadline, gives_up)
    nodes -= set(busy)
    if nodes:
        watch, silent_until = JobWatch(run), run.clock.monotonic() + RECONNECT_S

        def states() -> Jobs:
            running = {name: list(jobs.values()) for name, jobs in watch.ask(nodes).items()}
            return running | {
                name: [f"perhaps one on {name}, whose minion does not answer"]
                for name in watch.undecided()
            }

        busy |= _wait_for_none(run, states, ASK_S, max(deadline, silent_until), gives_up)
    return busy


def select_etcd_nodes(kube: Kube, names: Collection[str]) -> list[str]:
    """Return those of these nodes whose jobs may change etcd's membership.

    A node is registered before any job starts on it, so its Node has its roles.
    """
    if not names:
        return []
    etcd_nodes = kube.nodes(roles.format_label_key(roles.ETCD))
    return sorted(set(map(get_name, etcd_nodes)).intersection(names))


def find_membership_conflict(run: RunContext, node: str) -> LockedError | None:
    """Return an error if a job of an earlier run may add another node's etcd member.

    Each change is safe only for the members that its guard has seen, so two must not overlap.
    """
    others = select_etcd_nodes(run.cluster.kube, run.busy.keys() - {node})
    if not others:
        return None
    return LockedError(
        f"an interrupted run is still deploying {', '.join(others)}, and etcd may change only one"
        " member at a time",
        node=node,
        problems=[run.busy[name] for name in others],
        hint=(
            "wait for the job to finish and run the same command again. To stop it: kill PROCESS"
            f" on the master, or salt {others[0]} saltutil.kill_job JOB"
        ),
    )


def kill_jobs(run: RunContext, node: str) -> None:
    """Kill the orchestration and the state jobs that an earlier run left on this node.

    Raises LockedError if the orchestration survives. A state job that survives ends with its
    minion, when the host is reset.
    """
    step = run.journal.now.nodes.get(node)
    job = step.job if step else ""

    def kill_orchestration() -> bool | Pending:
        # Each process of the job is listed only once the one before it has gone.
        runners = [item for item in running_jobs.list_runners(run.cluster.opts) if item.does(job)]
        for runner in runners:
            running_jobs.kill(runner)
        return not runners or Pending([f"process {runner.pid} still runs" for runner in runners])

    run.lock.check()
    run.progress(node, "resume", f"stopping what an interrupted run left: {run.busy[node]}")
    if job:
        hint = "kill the process on the master, and run the same command again"
        wait = Wait(f"job {job} to stop", KILL_TIMEOUT_S, node=node, hint=hint, error=LockedError)
        poll_until(wait, kill_orchestration, run.clock)
    for state_job in JobWatch(run).ask([node]).get(node, ()):
        with run.lock.renewing(2 * ANSWER_S):
            run.cluster.minions().ask([node], "saltutil.kill_job", [state_job], limit_s=ANSWER_S)


def _wait_for_none(
    run: RunContext, running: Callable[[], Jobs], interval: float, deadline: float, gives_up: bool
) -> dict[str, str]:
    shown: Jobs = {}

    def attempt() -> dict[str, str] | Pending:
        nonlocal shown
        jobs = running()
        if not jobs:
            return {}
        titles = [title for found in jobs.values() for title in found]
        if jobs != shown:
            shown = jobs
            text = "waiting for jobs of an interrupted run: " + "; ".join(titles)
            run.progress("", "resume", text)
        if run.clock.monotonic() < deadline:
            run.ensure_not_stopped()
        elif gives_up and "" not in jobs:
            return {name: "; ".join(found) for name, found in jobs.items()}
        error = LockedError(
            "jobs of an interrupted run are still active, so nothing was started",
            problems=titles,
            hint=(
                "wait for their end and run the same command again. To end a job: salt NODE"
                " saltutil.kill_job JOB; to give its node up: salt-run metalk8s_expand.remove_node"
                " NODE"
            ),
            log="/var/log/salt/master; /var/log/salt/minion on the node",
        )
        return Pending((), error)

    limit = max(0.0, deadline - run.clock.monotonic())
    return poll_until(Wait("jobs of an earlier run", limit, interval=interval), attempt, run.clock)


def _title_of_state(node: str, job: Mapping[str, Any]) -> str:
    """Return the job's function, its node, and who has started it as far as the minion says."""
    starter = f", started by {job['user']}" if job.get("user") else ""
    if job.get("schedule"):
        starter = ", started by the minion's schedule"
    elif job.get("tgt") == "salt-call":
        starter = ", started on the node with salt-call"
    return sanitize(f"job {job.get('jid')} ({job.get('fun')}) on {node}{starter}", LONGEST)
