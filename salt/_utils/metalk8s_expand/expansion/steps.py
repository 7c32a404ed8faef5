"""The work of each step of an expansion: the functions have the names of the steps.

A function that waits is a generator that yields meanwhile, so that the scheduler advances other
nodes. ``expansion/step_table.py`` decides which of the steps a node needs, and their order.
The steps share one ``Expansion``, which has the results of the nodes so far.
"""

from __future__ import annotations

from metalk8s_expand.clients.clock import Wait, poll_problems
from metalk8s_expand.clients.salt.saltenv import ORCHESTRATION, PREPARATION
from metalk8s_expand.cluster import minion_key, roster, verification
from metalk8s_expand.errors import QuorumError
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.expansion import voter_restarts
from metalk8s_expand.expansion.adjustments import stale_etcd
from metalk8s_expand.expansion.adjustments.learners import Learner
from metalk8s_expand.expansion.adjustments.rules import LEARNER
from metalk8s_expand.expansion.operation import RETRY_HINT, Expansion, ensure_not_terminating
from metalk8s_expand.expansion.orchestration import run_orchestration
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight import cluster_checks
from metalk8s_expand.registration import node_registration
from metalk8s_expand.runs.operation import Task
from metalk8s_expand.runs.steps import StepName

# Seconds to wait for the control plane to be healthy.
HEALTH_TIMEOUT_S = 120.0
# The longest time of one look at a host over SSH.
SSH_CALL_S = 300.0


def wait_for_control_plane(expansion: Expansion, node: NodeSpec) -> Task:
    """Wait until the control plane is healthy and etcd can take this member."""
    ensure_not_terminating(expansion, node, "add")
    cluster, item = expansion.run.cluster, expansion.plans[node.name]
    if expansion.background_snapshot and expansion.snapshot is None and item.has(StepName.DEPLOY):
        expansion.snapshot = yield from expansion.background_snapshot.wait()

    def find_problems() -> list[str]:
        problems = cluster_checks.find_health_problems(cluster, expansion.settings, [node])
        return problems or voter_restarts.find_problems(cluster, [item])

    what = "the control plane to be healthy"
    wait = Wait(what, HEALTH_TIMEOUT_S, hint=RETRY_HINT, log=verification.LOG, error=QuorumError)
    yield from poll_problems(wait, find_problems, expansion.run.clock)


def register_node(expansion: Expansion, node: NodeSpec) -> None:
    """Create or correct the Node object."""
    kube = expansion.run.cluster.kube
    if kube.node(node.name) is None:
        expansion.run.journal.node_created(node.name)
        expansion.created.add(node.name)
    node_registration.register(kube, node)


def reconnect_minion(expansion: Expansion, node: NodeSpec) -> Task:
    """Restart the minion over SSH, and accept its key if the host shows the same."""
    ensure_not_terminating(expansion, node, "reconnect")
    run, world = expansion.run, expansion.run.cluster
    access = roster.build_access(world.opts, expansion.settings)
    [target] = roster.build_ssh_targets([node], access)
    attempts = minion_key.reconnect(world.keys(), world.minions(), target, run.clock)
    while True:
        # A host that accepts connections and does not answer takes half a minute.
        with run.lock.renewing(SSH_CALL_S):
            if next(attempts, None) is None:
                return
        yield None


def prepare_host(expansion: Expansion, node: NodeSpec) -> Task:
    """Prepare the host in parallel with others: nothing of it changes the cluster."""
    yield from run_orchestration(expansion, node, StepName.PREPARE, PREPARATION, {})
    expansion.prepared.add(node.name)


def deploy_node(expansion: Expansion, node: NodeSpec) -> Task:
    """Run the deployment orchestration by its name, and judge it by the job's return."""
    prepared = {"prepared": True} if node.name in expansion.prepared else {}
    adjustments = expansion.plans[node.name].adjustments
    if adjustments.etcd_join:
        yield from _prepare_member(expansion, node, adjustments.etcd_join)
    expansion.run.journal.work_deferred(node.name, adjustments.follow_up)
    yield from run_orchestration(expansion, node, StepName.DEPLOY, ORCHESTRATION, prepared)
    if learner := expansion.learners.get(node.name):
        # Normally the deployment has waited for the promotion, and this returns at once.
        yield from learner.wait_for_promotion()
    expansion.created.discard(node.name)
    expansion.run.journal.node_claimed(node.name)
    expansion.run.journal.deployment_settled(node.name)


def _prepare_member(expansion: Expansion, node: NodeSpec, etcd_join: str) -> Task:
    """Make etcd and the host ready for the member that MetalK8s's deployment is about to start."""
    run = expansion.run
    facts = expansion.etcd_host_facts.get(node.name, {"leftovers": []})
    other_addresses = set(facts.get("addresses") or ()) - {node.address}
    learner = Learner(run, node.name, etcd_members.format_peer_url(node.address), other_addresses)
    if outcome := (yield from learner.promote_or_remove()):
        run.progress(node.name, StepName.DEPLOY, f"{outcome}; an earlier run had added it")
    if learner.find_member() is not None:
        return
    yield from learner.wait_for_guard()
    if stale_etcd.may_have_leftovers(facts):
        stale_etcd.clear(run, expansion.settings, node)
    if etcd_join == LEARNER:
        yield from learner.add()
        expansion.learners[node.name] = learner


def uncordon_node(expansion: Expansion, node: NodeSpec) -> None:
    """Let the node take Pods, if this project has cordoned it."""
    node_registration.uncordon(expansion.run.cluster.kube, node.name, declared=node)
