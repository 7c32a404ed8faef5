"""The work of each step of an expansion: the functions have the names of the steps.

A function that waits is a generator that yields meanwhile, so that the scheduler advances other
nodes. ``domain/steps.py`` decides which of the steps a node needs, and their order.
The steps share one ``Expansion``, which has the results of the nodes so far.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from metalk8s_expand.clients.clock import Wait, poll_problems
from metalk8s_expand.clients.kubernetes.leases import HeartbeatWatch, watch_heartbeats
from metalk8s_expand.clients.salt.orchestrations import Orchestrations
from metalk8s_expand.cluster import apiserver_proxies, minion_key, node_registration, roster
from metalk8s_expand.cluster import health as node_health
from metalk8s_expand.domain import quorum
from metalk8s_expand.domain.checks.context import Facts
from metalk8s_expand.domain.checks.findings import PreflightResult
from metalk8s_expand.domain.declaration.settings import Settings
from metalk8s_expand.domain.node import pod_network, termination
from metalk8s_expand.domain.node.spec import Node, name_of
from metalk8s_expand.domain.plan import NodePlan, Plan
from metalk8s_expand.domain.runs import events
from metalk8s_expand.domain.salt import orchestration_result
from metalk8s_expand.domain.salt.adjustments import LEARNER, REGISTER_ETCD, VERIFY_DAEMON_SETS
from metalk8s_expand.domain.salt.saltenv import ORCHESTRATION, PREPARATION, of_version
from metalk8s_expand.domain.steps import CHECK_SSH, DEPLOY, HOST_CHECKS, PREFLIGHT, PREPARE
from metalk8s_expand.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    ExpandError,
    LockedError,
    PreflightError,
    QuorumError,
    UnreachableError,
    foreign,
)
from metalk8s_expand.expansion import stale_etcd
from metalk8s_expand.expansion.background_snapshot import BackgroundSnapshot
from metalk8s_expand.expansion.deferred_work import DeferredWork
from metalk8s_expand.expansion.learners import REGISTRATION_TIMEOUT_S, Learner
from metalk8s_expand.preflight import cluster as cluster_preflight
from metalk8s_expand.preflight import voter_restarts
from metalk8s_expand.reports.run import NodeReport, StepResult
from metalk8s_expand.runs.context import Advance, Operation, RunContext, failure_of
from metalk8s_expand.runs.orphaned_jobs import JobWatch

# The state of this project's deployment that changes the other nodes.
PROXY_STATE = "Let every API proxy know"
# The answer of a minion that applies the states of another job, as a problem of an orchestration.
OTHERS_JOB = re.compile(
    r'on (?P<minion>\S+): The function "(?P<function>state\.\w+)" is running as PID \d+ and was'
    r" started at .*? with jid (?P<job>\d+)"
)
# Seconds to wait for a node to be as declared: a kubelet starts a Pod that has ended several times
# again after up to five minutes.
VERIFY_TIMEOUT_S = 420.0
# The components that MetalK8s's deployment kills on all masters, unless that state is skipped.
ENDED = ("kube-controller-manager",)
# Seconds to wait for the control plane to be healthy.
HEALTH_TIMEOUT_S = 120.0
# node-problem-detector checks the Pod network every 30 seconds.
POD_NETWORK_TIMEOUT_S = 120.0
# Seconds until a state that still runs is shown again.
SHOWN_AGAIN_S = 60.0
# The longest time of one look at a host over SSH.
SSH_CALL_S = 300.0
AGAIN = "fix these problems and run the same command again"


@dataclass
class Expansion(Operation):
    """One expansion.

    ``created`` are Nodes of this run, or of the run that it resumes, on which no kubelet has
    reported yet. ``prepared`` are nodes whose hosts this run has prepared, ``finished`` those whose
    last step has succeeded, and ``behind`` those whose API proxy this run could not update.
    ``plans`` are those of the nodes that the scheduler has been given.
    """

    orchestrations: Orchestrations = field(kw_only=True)
    # The kubelets as they were when the run began.
    heartbeats: HeartbeatWatch = field(kw_only=True)
    created: set[str] = field(default_factory=set)
    prepared: set[str] = field(default_factory=set)
    finished: set[str] = field(default_factory=set)
    behind: set[str] = field(default_factory=set)
    plans: dict[str, NodePlan] = field(default_factory=dict)
    learners: dict[str, Learner] = field(default_factory=dict)
    # The preflight's facts of the etcd nodes, by name.
    etcd_host_facts: dict[str, Facts] = field(default_factory=dict)
    background_snapshot: BackgroundSnapshot | None = None
    monitors_pod_network: bool = False

    @cached_property
    def deferred_work(self) -> DeferredWork:
        return DeferredWork(self.run, self.notes)

    @classmethod
    def begin(cls, run: RunContext, settings: Settings) -> Expansion:
        """Return the expansion of this run, which knows the Nodes of an interrupted run."""
        return cls(
            run,
            settings,
            orchestrations=Orchestrations(run.cluster.opts, declared=len(settings.nodes)),
            heartbeats=watch_heartbeats(run.cluster.kube),
            created=set(run.journal.now.created),
        )

    def reports(self, current: Plan) -> list[NodeReport]:
        """Return the reports of all nodes of the plan, and of others that have failed.

        The probe may fail on an unchanged node.
        """
        names = dict.fromkeys([*(item.node.name for item in current.nodes), *self.errors])
        return [self.report(name) for name in names]

    def fail_deleted_nodes(self, current: Plan) -> None:
        """Record an error for each successful node whose Node was deleted after its last step."""
        unsuccessful = self.errors.keys() | self.skipped.keys()
        nodes = [item.node for item in current.nodes if item.node.name not in unsuccessful]
        if not nodes:
            return
        existing = {name_of(item): item for item in self.run.cluster.kube.nodes()}
        for node in nodes:
            node_obj = existing.get(node.name)
            if node_obj is None:
                error = ConflictError(
                    "cannot add the node: its Node was deleted during the run",
                    hint=f"to add it again: {node.command()}",
                )
            elif termination.is_terminating(node_obj):
                error = termination.build_error(node_obj, "add", node)
            else:
                continue
            self.errors[node.name] = failure_of(node.name, error)
            self.run.journal.node_finished(node.name, error.message)

    def record_host_checks(self, current: Plan, hosts: PreflightResult) -> None:
        """Record and publish the result of the host checks, which took until now.

        An unreachable host gets no preflight step.
        """
        progress = self.run.progress
        elapsed = progress.elapsed()
        for name in (node.name for node in current.touched):
            passed = name not in hosts.failed
            self.record(name, StepResult(HOST_CHECKS, progress.started, elapsed, passed))
            outcomes: dict[str, ExpandError | None] = {CHECK_SSH: hosts.unreachable.get(name)}
            if name not in hosts.unreachable:
                outcomes[PREFLIGHT] = None if passed else PreflightError(hosts.reasons[name])
            for step, error in outcomes.items():
                state = events.FAILED if error else events.DONE
                progress.step(name, step, state, elapsed, None, error)
        self.skipped = dict(hosts.reasons)
        etcd_nodes = {node.name for node in current.touched if node.is_etcd}
        self.etcd_host_facts = {name: hosts.facts[name] for name in etcd_nodes & hosts.facts.keys()}


def _ensure_not_terminating(expansion: Expansion, node: Node, operation: str) -> None:
    """Raise ConflictError if the Node was deleted since the plan was made."""
    node_obj = expansion.run.cluster.kube.node(node.name)
    termination.ensure_not_terminating(node_obj, operation, node)


def health(expansion: Expansion, node: Node) -> Advance:
    """Wait until the control plane is healthy and etcd can take this member."""
    _ensure_not_terminating(expansion, node, "add")
    cluster, item = expansion.run.cluster, expansion.plans[node.name]
    if expansion.background_snapshot and expansion.snapshot is None and item.has(DEPLOY):
        expansion.snapshot = yield from expansion.background_snapshot.wait()

    def find_problems() -> list[str]:
        problems = cluster_preflight.health_problems(cluster, expansion.settings, [node])
        return problems or voter_restarts.find_problems(cluster, [item])

    what = "the control plane to be healthy"
    wait = Wait(what, HEALTH_TIMEOUT_S, hint=AGAIN, log=node_health.LOG, error=QuorumError)
    yield from poll_problems(wait, find_problems, expansion.run.clock)


def register(expansion: Expansion, node: Node) -> None:
    """Create or correct the Node object."""
    kube = expansion.run.cluster.kube
    if kube.node(node.name) is None:
        expansion.run.journal.node_created(node.name)
        expansion.created.add(node.name)
    node_registration.register(kube, node)


def reconnect(expansion: Expansion, node: Node) -> Advance:
    """Restart the minion over SSH, and accept its key if the host shows the same."""
    _ensure_not_terminating(expansion, node, "reconnect")
    run, world = expansion.run, expansion.run.cluster
    access = roster.access_from(world.opts, expansion.settings)
    [target] = roster.ssh_targets([node], access)
    attempts = minion_key.reconnect(world.keys(), world.minions(), target, run.clock)
    while True:
        # A host that accepts connections and does not answer takes half a minute.
        with run.lock.renewing(SSH_CALL_S):
            if next(attempts, None) is None:
                return
        yield None


def prepare(expansion: Expansion, node: Node) -> Advance:
    """Prepare the host in parallel with others: nothing of it changes the cluster."""
    yield from _orchestrate(expansion, node, PREPARE, PREPARATION, {})
    expansion.prepared.add(node.name)


def deploy(expansion: Expansion, node: Node) -> Advance:
    """Run the deployment orchestration by its name, and judge it by the job's return."""
    prepared = {"prepared": True} if node.name in expansion.prepared else {}
    adjustments = expansion.plans[node.name].adjustments
    if adjustments.etcd_join:
        yield from _prepare_member(expansion, node, adjustments.etcd_join)
    expansion.run.journal.work_deferred(node.name, adjustments.follow_up)
    yield from _orchestrate(expansion, node, DEPLOY, ORCHESTRATION, prepared)
    if learner := expansion.learners.get(node.name):
        # Normally the deployment has waited for the promotion, and this returns at once.
        yield from learner.wait_for_promotion()
    expansion.created.discard(node.name)
    expansion.run.journal.node_claimed(node.name)
    expansion.run.journal.deployment_settled(node.name)


def _prepare_member(expansion: Expansion, node: Node, etcd_join: str) -> Advance:
    """Make etcd and the host ready for the member that MetalK8s's deployment is about to start."""
    run = expansion.run
    facts = expansion.etcd_host_facts.get(node.name, {"leftovers": []})
    other_addresses = set(facts.get("addresses") or ()) - {node.address}
    learner = Learner(run, node.name, quorum.peer_url(node.address), other_addresses)
    if outcome := (yield from learner.promote_or_remove()):
        run.progress(node.name, DEPLOY, f"{outcome}; an earlier run had added it")
    if learner.find_member() is not None:
        return
    yield from learner.wait_for_guard()
    if stale_etcd.may_have_leftovers(facts):
        stale_etcd.clear(run, expansion.settings, node)
    if etcd_join == LEARNER:
        yield from learner.add()
        expansion.learners[node.name] = learner


def _lost_race_with_learner(
    expansion: Expansion, node: Node, answer: object
) -> Generator[object, None, bool]:
    """Return whether the deployment has failed only because the member was still a learner.

    MetalK8s asks the first etcd node that responds for the member list, without a retry. If that
    is the new node, the request fails between the learner's start and its promotion.
    """
    learner = expansion.learners.get(node.name)
    states = orchestration_result.states(answer)
    failed = [state for state in states if state.ran and not state.ok]
    if learner is None or [state.name for state in failed] != [REGISTER_ETCD]:
        return False
    # The learner gets the rest of the time that MetalK8s would have waited.
    return (yield from learner.wait_for_promotion(REGISTRATION_TIMEOUT_S - failed[0].elapsed))


def _orchestrate(
    expansion: Expansion, node: Node, step: str, sls: str, options: Mapping[str, object]
) -> Advance:
    """Run an orchestration for one node as a step; raise DeployError if a state of it fails.

    A minion applies one state job at a time, and refuses the next one before its first change. So
    the step waits for a job that is not of this run, such as a highstate by cron, and begins again.
    """
    run = expansion.run
    deadline = run.clock.monotonic() + expansion.settings.deploy_timeout
    has_lost_race = False
    while True:
        _ensure_not_terminating(expansion, node, step)
        started = run.clock.now()
        job = _start(expansion, node, step, sls, options)
        answer = yield from _result(expansion, node, step, sls, deadline)
        if not has_lost_race and (yield from _lost_race_with_learner(expansion, node, answer)):
            has_lost_race = True
            run.ensure_may_begin(step)
            run.progress(node.name, step, "MetalK8s ran into the etcd learner, so it runs again")
            continue
        problems = orchestration_result.problems(answer)
        other = OTHERS_JOB.search("\n".join(problems))
        if other is None:
            break
        yield from _until_ended(expansion, node, step, other, deadline)
    for state in orchestration_result.states(answer):
        if state.ran:
            title = f"{step}: {state.name}"
            result = StepResult(title, started, state.elapsed, state.ok, state.job or "")
            expansion.record(node.name, result)
        if state.ok and state.failures:
            # A state that may fail on other nodes than the one that is added.
            expansion.notes.append(_behind(expansion, node, state))
    expansion.notes += orchestration_result.replaced_members(answer)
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
    expansion: Expansion, node: Node, step: str, problems: Sequence[str], job: str
) -> None:
    """Raise ConflictError for a failed job whose Node is terminating: a retry would be refused."""
    try:
        node_obj = expansion.run.cluster.kube.node(node.name)
    except UnreachableError:
        # A failed deployment may take the API down, and then its own error says more.
        return
    if node_obj is not None and termination.is_terminating(node_obj):
        error = termination.build_error(node_obj, step, node)
        error.problems = tuple(foreign(problem) for problem in problems)
        error.job = job
        raise error


def _start(
    expansion: Expansion, node: Node, step: str, sls: str, options: Mapping[str, object]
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
    expansion.orchestrations.start(job, sls, of_version(node.version), pillar, excluded)
    run.progress.step(node.name, step, events.STARTED, run.clock.monotonic() - began, job)
    return job


def _result(
    expansion: Expansion, node: Node, step: str, sls: str, deadline: float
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
    expansion: Expansion, node: Node, step: str, other: re.Match[str], deadline: float
) -> Advance:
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


def verify(expansion: Expansion, node: Node) -> Advance:
    """Wait until the node is as declared, and its kubelet renews its Lease during the run.

    The next node need not wait for a controller that an unadjusted deployment has killed: the run
    waits for all of them at its end.
    """
    item = expansion.plans[node.name]
    if VERIFY_DAEMON_SETS in item.adjustments.follow_up:
        yield from expansion.deferred_work.verify_daemon_sets(node.name)
    checks_pod_network = expansion.monitors_pod_network and item.has(DEPLOY)
    if checks_pod_network:
        yield from _wait_for_pod_network(expansion, node)

    def problems() -> list[str]:
        access = expansion.run.cluster.access()
        found = node_health.node_health_problems(access, node, later=ENDED)
        return [*found, *expansion.heartbeats.problems(node.name)]

    what, hint = "the node to be as declared", item.remedy or AGAIN
    wait = Wait(what, VERIFY_TIMEOUT_S, hint=hint, log=node_health.LOG, error=DeployError)
    yield from poll_problems(wait, problems, expansion.run.clock)
    if checks_pod_network and not _has_pod_network_report(expansion, node):
        expansion.notes.append(
            f"{node.name}: whether it reaches the Pods of the other nodes is unknown, because"
            f" node-problem-detector has not reported {pod_network.CONDITION} for it"
        )


def _wait_for_pod_network(expansion: Expansion, node: Node) -> Advance:
    """Wait for the first checks of the node's Pod network. Raise DeployError if they all fail."""

    def find_problems() -> list[str]:
        node_obj = expansion.run.cluster.kube.node(node.name)
        termination.ensure_not_terminating(node_obj, "verify", node)
        if node_obj is None or not pod_network.has_report(node_obj):
            return [f"Node {node.name} has not reported {pod_network.CONDITION} yet"]
        return pod_network.find_problems(node_obj)

    what = "the node to reach the Pods of the other nodes"
    wait = Wait(what, POD_NETWORK_TIMEOUT_S, hint=AGAIN, log=node_health.LOG, error=DeployError)
    try:
        yield from poll_problems(wait, find_problems, expansion.run.clock)
    except DeployError:
        # Without a report, the rest of the verification may find out why.
        if _has_pod_network_report(expansion, node):
            raise


def _has_pod_network_report(expansion: Expansion, node: Node) -> bool:
    return pod_network.has_report(expansion.run.cluster.kube.node(node.name) or {})


def uncordon(expansion: Expansion, node: Node) -> None:
    """Let the node take Pods, if this project has cordoned it."""
    node_registration.uncordon(expansion.run.cluster.kube, node.name, declared=node)


def _behind(expansion: Expansion, node: Node, state: orchestration_result.State) -> str:
    """Return a note on a state that failed on other nodes, where it is allowed to.

    Mark the nodes whose API proxy does not list the new API server: the next run updates them.
    """
    failures = "; ".join(orchestration_result.first_failures(state.failures))
    note = f"{node.name}: {state.name!r} failed on other nodes: {failures}"
    if not state.name.startswith(PROXY_STATE):
        return note
    expansion.behind.update(state.failed_minions)
    try:
        apiserver_proxies.mark(expansion.run.cluster.kube, state.failed_minions)
    except ExpandError as error:
        return f"{note}; they are not marked for the next run: {error.message}"
    return f"{note}; their API proxies use the other API servers until an expand updates them"


def _ensure_job_runs(expansion: Expansion, node: Node, sls: str, job: str, deadline: float) -> None:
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
