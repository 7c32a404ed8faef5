"""The steps that the ``expand`` command can run to add or repair a node, in order.

Start at ``EXPANSION_STEPS``, at the end. In each entry, ``purpose`` says what is true after the
step, ``reason`` returns why a node needs it or None if it is skipped, and ``run`` does the work.
``reason_if_changed`` also selects the step whenever another one changes the node. The first two
steps have no ``run``, because all hosts are checked together beforehand.

A node that planning rejects gets no steps. A node's steps end at its first failure, and
``scheduling`` skips whole nodes after a stop, or after a failure that would affect them, too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.hosts import abandoned_hosts, minion_key, prepared_hosts, roster
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import (
    awaits_pod_test,
    has_claimed_cordon,
    is_cordoned_by_us,
)
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.cluster.workloads.loss_rules import Departure
from metalk8s_expand.deployments.cluster_wide.stale_proxies import unmark_stale
from metalk8s_expand.deployments.interface.traits import EtcdJoin
from metalk8s_expand.operations.drain import Drain
from metalk8s_expand.operations.expansion import cordons, deploy
from metalk8s_expand.operations.expansion.deploy import run_orchestration
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.operation import (
    RETRY_HINT,
    Expansion,
    ensure_not_terminating,
)
from metalk8s_expand.operations.expansion.planning import refusals
from metalk8s_expand.operations.expansion.planning.plan import NodePlan
from metalk8s_expand.operations.expansion.planning.repair_rules import NodeDiagnosis, RoleChange
from metalk8s_expand.operations.expansion.roles import label_node, revert_roles
from metalk8s_expand.operations.expansion.verify import pod_verification
from metalk8s_expand.operations.expansion.verify.node_verification import verify_node
from metalk8s_expand.operations.learners import Learner
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.registration.blockers import describe_displaced
from metalk8s_expand.operations.registration.orphaned_pods import wait_for_orphaned_pods
from metalk8s_expand.platform.clock import Task, Wait, poll_problems, retry
from metalk8s_expand.platform.errors import QuorumError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject
from metalk8s_expand.platform.messages import Hint, Notice, Text
from metalk8s_expand.platform.salt.no_op_states import OVERRIDES_KEY
from metalk8s_expand.platform.salt.saltenv import ORCHESTRATION, PREPARATION
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.steps import PlannedStep, Step, StepName

# How long to wait for the control plane to become healthy.
HEALTH_TIMEOUT_S = 120.0

NEVER_DEPLOYED = "it was never deployed"
AWAITS_RECOVERY = "it is deployed but unhealthy, so expand only waits for it to recover"


def drain_node(expansion: Expansion, node: NodeSpec) -> Task[str]:
    run = expansion.run
    update = expansion.plans[node.name].update
    assert update is not None, "only an existing Node is drained"
    ensure_not_terminating(expansion, node, "drain")
    yield from cordons.hold(expansion, node.name)
    drain = Drain(
        run,
        Departure(update.before, ()),
        run.workloads.limit(expansion.plan.consent, node.name),
        expansion.plan.drain_timeout_s,
        Hint(
            "declare its previous labels and taints, and run ",
            run.build_command(dry_run=expansion.options.is_reviewed),
        ),
        lambda: expansion.future_nodes,
        update.displaces,
    )
    summary = yield from drain.evict()
    yield from drain.wait_for_recovery()
    wait = Wait("the API to respond", cordons.WRITE_TIMEOUT_S, hint=RETRY_HINT)
    yield from retry(wait, partial(drain.save, is_finished=True), run.clock)
    return summary


def wait_for_control_plane(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Wait until it is safe for this control-plane node to join. Raises QuorumError on timeout.

    The control plane must be healthy, and etcd must be able to add or restart the node's member
    without losing its quorum.
    """
    ensure_not_terminating(expansion, node, "add")
    run = expansion.run
    cluster = run.cluster
    node_plan = expansion.plans[node.name]

    def find_problems() -> list[Notice]:
        snapshot = read_snapshot(cluster)
        problems = cluster_checks.find_health_problems(
            cluster, snapshot, expansion.settings, [node]
        )
        return problems or refusals.find_problems(cluster, snapshot.members or (), [node_plan])

    wait = Wait(
        "the control plane to be healthy",
        HEALTH_TIMEOUT_S,
        hint=RETRY_HINT,
        log=verification.LOG_LOCATION,
        error=QuorumError,
        code="control-plane-unhealthy",
    )
    notice = WaitNotice(run.progress, run.clock, node.name, StepName.HEALTH)
    yield from poll_problems(wait, notice.watch(find_problems), run.clock)


def register_node(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Create the Node object, or update it to match the node's entry in the pillar.

    A new Node is first recorded as created by this run, so that a rollback may delete it.
    """
    kube = expansion.run.cluster.kube
    node_obj = kube.node(node.name)
    if node_registration.may_have_stale_proxy(expansion.run.cluster, node.name, node_obj):
        expansion.nodes[node.name].has_stale_proxy = True
    if node_obj is None:
        yield from wait_for_orphaned_pods(expansion.run, node.name)
    if expansion.plans[node.name].has_step(StepName.DEPLOY):
        is_prepared = expansion.is_prepared(node.name)
        yield from expansion.hosts.ensure_only_host(node, StepName.REGISTER, is_prepared)
    if node_obj is None:
        expansion.run.journal.node_created(node.name)
        expansion.nodes[node.name].is_created = True
    elif expansion.plans[node.name].is_joining:
        # Its kubelet or an operator may have created it, and its labels attract workloads.
        yield from cordons.hold(expansion, node.name)
    node_registration.register(
        kube,
        node,
        is_proxy_stale=expansion.nodes[node.name].has_stale_proxy,
        may_stop=expansion.may_stop,
    )


def reconnect_minion(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Restart the minion over SSH, and accept its key if it matches the one on the host."""
    ensure_not_terminating(expansion, node, "reconnect")
    run = expansion.run
    cluster = run.cluster
    access = roster.build_settings(cluster.opts, expansion.settings)
    [target] = roster.build_ssh_targets([node], access)
    attempts = minion_key.reconnect(
        cluster.keys(), cluster.minions(), cluster.ssh(), target, run.clock
    )
    notice = WaitNotice(run.progress, run.clock, node.name, StepName.RECONNECT)
    while True:
        # An attempt blocks for half a minute if the host accepts the connection but then hangs.
        with run.keep_alive():
            pause = next(attempts, None)
        if pause is None:
            return
        notice.update("waiting for the minion to respond")
        yield pause


def prepare_host(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Install software on the host, without joining it to the cluster."""
    # For a prepared host, ``waiting_hosts.suspend`` does the work at the end of the run.
    if expansion.plans[node.name].prepares_ahead:
        yield from _prepare_ahead(expansion, node)
    expansion.nodes[node.name].is_prepared = True


def _prepare_ahead(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Prepare a host that may have no Node, and record that for later runs."""
    run = expansion.run
    states = expansion.plans[node.name].adjustments.preparation
    assert states is not None, "the step is only planned if the deployment supports it"
    traits = expansion.plans[node.name].traits
    yield from deploy.wait_for_services(run, node, StepName.PREPARE, traits)
    # A host that has the cluster's secrets never counts as prepared.
    is_new = not expansion.nodes[node.name].is_former_node
    machine_id = expansion.nodes[node.name].machine_id
    if is_new:
        prepared_hosts.mark_started(run.cluster, node, machine_id)
        run.trusted_hosts[node.name] = node
    _set_up_salt_ssh(expansion, node)
    # The states depend on whether an earlier attempt has installed the minion.
    set_up = partial(get_installer(run.cluster, node).set_up_preparation, run, node, states)
    yield from run_orchestration(expansion, node, StepName.PREPARE, PREPARATION, set_up)
    # After a failure, the job may still be running and need the entry.
    roster.delete_entry(run.cluster.opts, node.name)
    if is_new:
        prepared_hosts.mark_finished(run.cluster, node, machine_id)


def _set_up_salt_ssh(expansion: Expansion, node: NodeSpec) -> None:
    run = expansion.run
    if expansion.plans[node.name].traits.uses_salt_ssh:
        roster.store_entry(run.cluster.opts, expansion.settings, node, node.name)
    if expansion.nodes[node.name].has_salt_leftovers and not expansion.is_prepared(node.name):
        get_installer(run.cluster, node).clear_salt_leftovers(run, expansion.settings, node)


def deploy_node(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Run the deployment orchestration, which joins the node to the cluster.

    If the plan says so, the node is first added to etcd as a learner. Follow-up work for the Salt
    states that the run skips is recorded beforehand, so that it survives an interruption.

    A deployed node gets the labels of its new roles only here, once etcd has accepted it.
    """
    journal = expansion.run.journal
    node_plan = expansion.plans[node.name]
    options = dict(node_plan.traits.options)
    if expansion.nodes[node.name].is_prepared:
        options["prepared"] = True
    adjustments = node_plan.adjustments
    no_ops = node_plan.no_ops
    is_prepared = expansion.is_prepared(node.name)
    yield from deploy.wait_for_services(expansion.run, node, StepName.DEPLOY, node_plan.traits)
    yield from expansion.hosts.ensure_only_host(node, StepName.DEPLOY, is_prepared)
    expansion.run.ensure_alone()
    _set_up_salt_ssh(expansion, node)
    if overrides := adjustments.build_overrides(node.name, is_prepared):
        options[OVERRIDES_KEY] = overrides
    if is_prepared and (preparation := adjustments.preparation):
        no_ops += preparation.repeated
    if adjustments.etcd_join:
        yield from _set_up_etcd_member(expansion, node, adjustments.etcd_join)
    if node.is_etcd and node_plan.traits.manages_etcd_member:
        journal.update(node.name, host_learner=etcd_members.format_peer_url(node.address))
    if node_plan.role_change.added:
        label_node(expansion, node)
    yield from cordons.hold_for_deployment(expansion, node.name)
    if expansion.options.probe is not False:
        yield from pod_verification.mark_pending(expansion, node.name)
    _record_start(expansion, node)
    # From here on, the host may have the cluster's secrets.
    prepared_hosts.forget(expansion.run.cluster, node.name)
    recheck = partial(_recheck_control_plane, expansion, node)
    deployment = run_orchestration(
        expansion, node, StepName.DEPLOY, ORCHESTRATION, lambda: options, no_ops, recheck
    )
    yield from pod_verification.start_peer_during(expansion, node.name, deployment)
    if learner := expansion.learners.get(node.name):
        # The deployment has normally waited for the promotion, so this returns immediately.
        yield from learner.wait_for_promotion()
    elif journal.record.get(node.name).host_learner:
        journal.forget_learner(node.name)
    _record_success(expansion, node)


def _recheck_control_plane(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Repeat the health step before deploying an etcd node, unless its member is a learner.

    The deployment may restart a voter, and another member may have failed since the first check.
    """
    learner = expansion.learners.get(node.name)
    if node.is_etcd and (learner is None or learner.is_voter):
        yield from wait_for_control_plane(expansion, node)


def _record_start(expansion: Expansion, node: NodeSpec) -> None:
    """Record what a later run has to finish if this one is interrupted during the deployment."""
    journal = expansion.run.journal
    node_plan = expansion.plans[node.name]
    # ``job_started`` stores these before the deployment starts.
    journal.update(node.name, deferred=node_plan.adjustments.deferred_work)
    if node_plan.is_joining:
        journal.update(node.name, is_joining=True)


def _record_success(expansion: Expansion, node: NodeSpec) -> None:
    if expansion.plans[node.name].traits.uses_salt_ssh:
        roster.delete_entry(expansion.run.cluster.opts, node.name)
    expansion.nodes[node.name].is_created = False
    expansion.run.journal.update(node.name, is_created=False, unfinished=None)
    with expansion.attempt(f"the update of the former hosts of {node.name}"):
        abandoned_hosts.forget_current(expansion.run.cluster, node.name)
    if expansion.nodes[node.name].has_stale_proxy:
        with expansion.attempt(f"the removal of the API proxy label of {node.name}"):
            unmark_stale(expansion.run.cluster.kube, [node.name])


def _set_up_etcd_member(expansion: Expansion, node: NodeSpec, etcd_join: EtcdJoin) -> Task[None]:
    """Get etcd and the host ready for the member that the deployment is about to start.

    A learner left by an earlier run is promoted or removed first. If the node then has no member,
    this waits until etcd can safely add one, clears any old etcd Pod and data from the host, and
    adds a learner if ``etcd_join`` requests one.
    """
    run = expansion.run
    facts = expansion.nodes[node.name].etcd_host_facts
    assert facts is not None, "a host is only deployed after its preflight"
    other_addresses = set(facts.get("addresses") or ()) - {node.address}
    installer = get_installer(run.cluster, node)
    # The address is read on every poll, and each new client would load Salt's cache module.
    minions = run.cluster.minions()

    def find_other_address() -> str | None:
        if not other_addresses:
            return None
        address = installer.read_chosen_address(minions, node.name)
        return address if address in other_addresses else None

    learner = Learner(
        run, node.name, etcd_members.format_peer_url(node.address), find_other_address
    )
    if outcome := (yield from learner.promote_or_remove()):
        run.progress(node.name, StepName.DEPLOY, Hint(outcome, "; an earlier run had added it"))
    if learner.find_member() is not None:
        return
    yield from learner.wait_until_safe_to_add()
    run.ensure_alone()
    installer.clear_stale_etcd(run, expansion.settings, node, facts.get("leftovers"))
    if etcd_join == EtcdJoin.LEARNER:
        yield from learner.add()
        expansion.learners[node.name] = learner


def uncordon_node(expansion: Expansion, node: NodeSpec) -> None:
    """Allow Pods to be scheduled on the node, if it was this tool that cordoned it."""
    node_registration.uncordon(expansion.run.cluster.kube, node.name, declared=node)


@dataclass(frozen=True)
class DeclaredNode:
    """The observed state of a node that the pillar lists, from which its steps are selected."""

    # The Node in the API, or None if it is not registered.
    node_obj: NodeObject | None
    # The number of fields in which the Node differs from its declaration.
    change_count: int
    # None if the node was not examined. A deployed node then counts as unhealthy.
    condition: NodeDiagnosis | None
    # The Pods that those differences would stop, or None if it needs no drain.
    displaced: Sequence[PodObject] | None = None

    @property
    def role_change(self) -> RoleChange:
        return self.condition.role_change if self.condition else RoleChange()


def plan_preparation(
    node_plan: NodePlan,
    gaps: Mapping[str, str | None],
    recorded: Collection[str],
    is_in_pillar: bool,
) -> NodePlan:
    """Return the node's plan with its prepare step, or marked as prepared.

    ``gaps`` says what each new host lacks, or None if it is prepared. Hosts that cannot be prepared
    ahead of their turn are absent, and their deployment does that work. ``recorded`` has those that
    an earlier run has begun to prepare.
    """
    if node_plan.name not in gaps:
        return node_plan
    gap = gaps[node_plan.name]
    if gap is None:
        return replace(node_plan, is_prepared=True)
    # Until it has a Node, the states cannot find a host that is not in the pillar.
    if node_plan.adjustments.preparation is None or not is_in_pillar:
        return node_plan
    return add_prepare_step(replace(node_plan, was_prepared=node_plan.name in recorded), gap)


def add_prepare_step(node_plan: NodePlan, reason: str) -> NodePlan:
    """Return the plan of a node to deploy, with its host prepared ahead of its turn."""
    steps = [*node_plan.steps, PlannedStep(PREPARE_STEP, reason)]
    steps.sort(key=lambda planned: EXPANSION_STEPS.index(planned.step))
    return replace(node_plan, steps=tuple(steps), prepares_ahead=True)


def reason_to_drain(node: DeclaredNode) -> str | None:
    if node.displaced is None:
        return None
    if node.displaced:
        return describe_displaced(node.displaced)
    return "an earlier run has not finished its drain"


def reason_to_revert_roles(node: DeclaredNode) -> str | None:
    if reverted := node.role_change.reverted:
        return f"an earlier run began to add {', '.join(reverted)}, but that is no longer declared"
    return None


def reason_to_register(node: DeclaredNode) -> str | None:
    if node.node_obj is None:
        return "no Node of this name exists"
    # Other nodes act on role labels, so the deploy step sets new ones at the last moment.
    if not node.change_count or node.role_change.added:
        return None
    noun = "field" if node.change_count == 1 else "fields"
    return f"the Node differs from the declaration in {node.change_count} {noun}"


def reason_to_reconnect(node: DeclaredNode) -> Text | None:
    if node.condition is None:
        return None
    return node.condition.reconnect_reason


def reason_to_deploy(node: DeclaredNode) -> Text | None:
    if node.node_obj is None or not health.is_deployed(node.node_obj):
        return NEVER_DEPLOYED
    if node.condition is None:
        return None
    if added := node.role_change.added:
        return f"it takes on {', '.join(added)}"
    if node.condition.deploy_reason:
        return node.condition.deploy_reason
    return "redeploy=True requests it" if node.condition.redeploy else None


def reason_to_check_host(node: DeclaredNode) -> str | None:
    return "the expansion will change the host" if reason_to_deploy(node) else None


def reason_to_verify(node: DeclaredNode) -> str | None:
    if node.condition is None or node.condition.problems:
        return AWAITS_RECOVERY
    return AWAITS_RECOVERY if health.find_ready_problems(node.node_obj or {}) else None


def reason_to_uncordon(node: DeclaredNode) -> str | None:
    """Return why the node will have to be uncordoned, or None if it will not.

    This extension creates each new Node cordoned, and only removes a cordon that it has set itself.
    """
    if node.node_obj is None:
        return "a new Node is cordoned until it is verified"
    if node.displaced is not None:
        return "the drain cordons it, unless someone else has"
    if awaits_pod_test(node.node_obj) and not reason_to_deploy(node):
        return "it has not passed the Pod test since its deployment"
    if has_claimed_cordon(node.node_obj):
        return "it has not been verified since its deployment"
    return (
        "it is still cordoned from its registration" if is_cordoned_by_us(node.node_obj) else None
    )


def list_steps_in_turn(node_plan: NodePlan) -> list[Step]:
    """Return what runs when it is the node's turn: all but the work that was done ahead."""
    health_check = [HEALTH_STEP] if node_plan.node.is_control_plane else []
    return [*health_check, *node_plan.join_steps]


# No plan lists this step. ``list_steps_in_turn`` puts it first for every control-plane node.
HEALTH_STEP = Step(
    name=StepName.HEALTH,
    purpose="the control plane is healthy, before a control-plane node joins",
    run=wait_for_control_plane,
    changes=False,
)
# ``plan_preparation`` adds this step, once the deployment has been inspected.
PREPARE_STEP = Step(
    name=StepName.PREPARE,
    purpose="a new host has its minion, packages and images; the cluster is unchanged",
    run=prepare_host,
)

EXPANSION_STEPS = (
    Step(
        name=StepName.CHECK_SSH,
        purpose="the host accepts SSH connections with the declared key",
        reason=reason_to_check_host,
        run=None,
        changes=False,
    ),
    Step(
        name=StepName.PREFLIGHT,
        purpose="the host meets the requirements",
        reason=reason_to_check_host,
        run=None,
        changes=False,
    ),
    PREPARE_STEP,
    Step(
        name=StepName.DRAIN,
        purpose="the Pods that new labels or taints displace have moved, and are Ready again",
        reason=reason_to_drain,
        run=drain_node,
    ),
    Step(
        name=StepName.REVERT_ROLES,
        purpose="half-added roles that are no longer declared are taken back",
        reason=reason_to_revert_roles,
        run=revert_roles,
    ),
    Step(
        name=StepName.REGISTER,
        purpose="the Node matches the declaration; a new one is cordoned",
        reason=reason_to_register,
        run=register_node,
    ),
    Step(
        name=StepName.RECONNECT,
        purpose="the master can reach the node's minion",
        reason=reason_to_reconnect,
        run=reconnect_minion,
    ),
    HEALTH_STEP,
    Step(
        name=StepName.DEPLOY,
        purpose="the node has joined the cluster with its declared roles",
        reason=reason_to_deploy,
        run=deploy_node,
    ),
    Step(
        name=StepName.VERIFY,
        purpose="the node is healthy and matches the declaration; a deployed one runs Pods",
        reason=reason_to_verify,
        run=verify_node,
        reason_if_changed="every change is verified",
        changes=False,
    ),
    Step(
        name=StepName.UNCORDON,
        purpose="Pods can be scheduled on the node",
        reason=reason_to_uncordon,
        run=uncordon_node,
    ),
)
