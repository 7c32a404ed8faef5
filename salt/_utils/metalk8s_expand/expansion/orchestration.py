"""Run a Salt orchestration for one node, and turn its return into step results."""

from __future__ import annotations

import re
from collections.abc import Generator, Mapping, Sequence

from metalk8s_expand.clients.salt import orchestration_result
from metalk8s_expand.clients.salt.saltenv import format_saltenv
from metalk8s_expand.cluster import standalone_proxies
from metalk8s_expand.errors import (
    DeadlineError,
    DeployError,
    ExpandError,
    LockedError,
    UnreachableError,
)
from metalk8s_expand.expansion.adjustments.learners import REGISTRATION_TIMEOUT_S
from metalk8s_expand.expansion.adjustments.rules import REGISTER_ETCD
from metalk8s_expand.expansion.operation import Expansion, ensure_not_terminating
from metalk8s_expand.nodes import termination
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs import events
from metalk8s_expand.runs.operation import Task
from metalk8s_expand.runs.orphaned_jobs import JobWatch
from metalk8s_expand.runs.reports.report import StepResult
from metalk8s_expand.sanitize import sanitize

# The state of this project's deployment that changes the other nodes.
PROXY_STATE = "Let every API proxy know"
# The answer of a minion that applies the states of another job, as a problem of an orchestration.
OTHERS_JOB = re.compile(
    r'on (?P<minion>\S+): The function "(?P<function>state\.\w+)" is running as PID \d+ and was'
    r" started at .*? with jid (?P<job>\d+)"
)
# Seconds until a state that still runs is shown again.
SHOWN_AGAIN_S = 60.0


def _lost_race_with_learner(
    expansion: Expansion, node: NodeSpec, answer: object
) -> Generator[object, None, bool]:
    """Return whether the deployment has failed only because the member was still a learner.

    MetalK8s asks the first etcd node that responds for the member list, without a retry. If that
    is the new node, the request fails between the learner's start and its promotion.
    """
    learner = expansion.learners.get(node.name)
    states = orchestration_result.parse_states(answer)
    failed = [state for state in states if state.ran and not state.ok]
    if learner is None or [state.name for state in failed] != [REGISTER_ETCD]:
        return False
    # The learner gets the rest of the time that MetalK8s would have waited.
    return (yield from learner.wait_for_promotion(REGISTRATION_TIMEOUT_S - failed[0].elapsed))


def run_orchestration(
    expansion: Expansion, node: NodeSpec, step: str, sls: str, options: Mapping[str, object]
) -> Task:
    """Run an orchestration for one node as a step; raise DeployError if a state of it fails.

    A minion applies one state job at a time, and refuses the next one before its first change. So
    the step waits for a job that is not of this run, such as a highstate by cron, and begins again.
    """
    run = expansion.run
    deadline = run.clock.monotonic() + expansion.settings.deploy_timeout
    has_lost_race = False
    while True:
        ensure_not_terminating(expansion, node, step)
        started = run.clock.now()
        job = _start(expansion, node, step, sls, options)
        answer = yield from _result(expansion, node, step, sls, deadline)
        if not has_lost_race and (yield from _lost_race_with_learner(expansion, node, answer)):
            has_lost_race = True
            run.ensure_may_begin(step)
            run.progress(node.name, step, "MetalK8s ran into the etcd learner, so it runs again")
            continue
        problems = orchestration_result.find_problems(answer)
        other = OTHERS_JOB.search("\n".join(problems))
        if other is None:
            break
        yield from _until_ended(expansion, node, step, other, deadline)
    for state in orchestration_result.parse_states(answer):
        if state.ran:
            title = f"{step}: {state.name}"
            result = StepResult(title, started, state.elapsed, state.ok, state.job or "")
            expansion.record(node.name, result)
        if state.ok and state.failures:
            # A state that may fail on other nodes than the one that is added.
            expansion.notes.append(_behind(expansion, node, state))
    expansion.notes += orchestration_result.find_replaced_members(answer)
    if problems:
        _explain_failure_by_termination(expansion, node, step, problems, job)
        raise DeployError(
            f"{sls} failed",
            node=node.name,
            problems=problems,
            hint=(
                "fix the first of these problems and run the same command again; the whole result:"
                f" salt-run jobs.lookup_jid {job}"
            ),
            job=job,
        )


def _explain_failure_by_termination(
    expansion: Expansion, node: NodeSpec, step: str, problems: Sequence[str], job: str
) -> None:
    """Raise ConflictError for a failed job whose Node is terminating: a retry would be refused."""
    try:
        node_obj = expansion.run.cluster.kube.node(node.name)
    except UnreachableError:
        # A failed deployment may take the API down, and then its own error says more.
        return
    if node_obj is not None and termination.is_terminating(node_obj):
        error = termination.build_error(node_obj, step, node)
        error.problems = tuple(sanitize(problem) for problem in problems)
        error.job = job
        raise error


def _start(
    expansion: Expansion, node: NodeSpec, step: str, sls: str, options: Mapping[str, object]
) -> str:
    """Start an orchestration and return its job, which the journal and the report then know."""
    run, began = expansion.run, expansion.run.clock.monotonic()
    job = expansion.orchestrations.new()
    run.progress(node.name, step, f"job {job}")
    run.journal.job_started(node.name, job)
    # An error of the start does not say that nothing has started.
    expansion.jobs[node.name, step] = job
    pillar = {"orchestrate": {"node_name": node.name, "epoch": run.lock.epoch, **options}}
    excluded = expansion.plans[node.name].adjustments.excluded
    expansion.orchestrations.start(job, sls, format_saltenv(node.version), pillar, excluded)
    run.progress.step(node.name, step, events.STARTED, run.clock.monotonic() - began, job)
    return job


def _result(
    expansion: Expansion, node: NodeSpec, step: str, sls: str, deadline: float
) -> Generator[object, None, object]:
    """Wait for the return of a step's orchestration, and show its states as they begin.

    A highstate takes minutes on a slow host, so a state that goes on is shown again, each time
    after twice as long.
    """
    job, clock = expansion.jobs[node.name, step], expansion.run.clock
    shown, began, pause = "", clock.monotonic(), SHOWN_AGAIN_S
    try:
        while (answer := expansion.orchestrations.result(job)) is None:
            _ensure_job_runs(expansion, node, sls, job, deadline)
            for name in expansion.orchestrations.begun_states(job):
                shown, began, pause = name, clock.monotonic(), SHOWN_AGAIN_S
                expansion.run.progress(node.name, step, f"runs {name}")
            if shown and clock.monotonic() - began > pause:
                pause *= 2
                minutes = (clock.monotonic() - began) / 60
                expansion.run.progress(node.name, step, f"runs {shown} for {minutes:.0f} min")
            yield None
    finally:
        expansion.orchestrations.forget_states(job)
    return answer


def _until_ended(
    expansion: Expansion, node: NodeSpec, step: str, other: re.Match[str], deadline: float
) -> Task:
    """Wait until a state job that is not of this run has ended, and show whose it is."""
    run, minion, job = expansion.run, other["minion"], other["job"]
    title = f"job {job} ({other['function']}) on {minion}"
    watch, shown = JobWatch(run), ""
    while True:
        jobs = watch.ask([minion]).get(minion, {})
        if job not in jobs and shown and not watch.undecided():
            return
        title = jobs.get(job, title)
        if title != shown:
            shown = title
            run.progress(node.name, step, f"waits for {title}; it is not of this run")
        expansion.run.ensure_may_begin(step)
        if run.clock.monotonic() > deadline:
            raise LockedError(
                f"another state job has worked on {minion} for the whole time of the step {step},"
                " so nothing was changed there; nothing is broken",
                node=node.name,
                problems=[title],
                hint=(
                    f"wait for its end, or end it: salt {minion} saltutil.kill_job {job}; then run"
                    " the same command again"
                ),
                log="/var/log/salt/minion on the node",
            )
        yield from watch.pause()


def _behind(expansion: Expansion, node: NodeSpec, state: orchestration_result.State) -> str:
    """Return a note on a state that failed on other nodes, where it is allowed to.

    Mark the nodes whose API proxy does not list the new API server: the next run updates them.
    """
    failures = "; ".join(orchestration_result.truncate_failures(state.failures))
    note = f"{node.name}: {state.name!r} failed on other nodes: {failures}"
    if not state.name.startswith(PROXY_STATE):
        return note
    expansion.behind.update(state.failed_minions)
    try:
        standalone_proxies.mark_stale(expansion.run.cluster.kube, state.failed_minions)
    except ExpandError as error:
        return f"{note}; they are not marked for the next run: {error.message}"
    return f"{note}; their API proxies use the other API servers until an expand updates them"


def _ensure_job_runs(
    expansion: Expansion, node: NodeSpec, sls: str, job: str, deadline: float
) -> None:
    if expansion.run.clock.monotonic() > deadline:
        raise DeadlineError(
            f"{sls} has not returned after {expansion.settings.deploy_timeout:.0f} s",
            node=node.name,
            hint=f"it may still run: salt-run jobs.active, salt-run jobs.lookup_jid {job}",
            job=job,
        )
    if expansion.orchestrations.is_dead(job):
        raise DeployError(
            f"the process of {sls} is gone and has returned nothing: was it killed, or is"
            " memory short?",
            node=node.name,
            hint=(
                "run the same command again: it waits for the jobs that still run on the node, and"
                " continues"
            ),
            job=job,
        )
