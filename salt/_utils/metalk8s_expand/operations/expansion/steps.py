"""The steps that add or repair a node, in order. ``EXPANSION_STEPS``, at the end, lists them.

Planning gives a node each step whose ``reason_to_...`` returns a reason, and nothing else adds or
skips one. ``scheduling`` decides when they start, and they end at the node's first failure.

A deployment restarts services, so it is only planned for the problems that it fixes. Any other may
go away by itself: the kubelet waits up to five minutes to restart a crash-looping Pod.
"""

from __future__ import annotations

from functools import partial

from metalk8s_expand.cluster.etcd.members import format_peer_url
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
from metalk8s_expand.operations.expansion import cordons
from metalk8s_expand.operations.expansion.deploy import RetryLoop
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.operation import (
    RETRY_HINT,
    Expansion,
    ensure_not_terminating,
)
from metalk8s_expand.operations.expansion.planning.plan import NEVER_DEPLOYED, NodePlan
from metalk8s_expand.operations.expansion.planning.refusals import find_voter_problems
from metalk8s_expand.operations.expansion.roles import label_node, revert_roles
from metalk8s_expand.operations.expansion.verify import pod_verification
from metalk8s_expand.operations.expansion.verify.node_verification import verify_node
from metalk8s_expand.operations.learners import Learner
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.registration.blockers import describe_displaced
from metalk8s_expand.operations.registration.orphaned_pods import wait_for_orphaned_pods
from metalk8s_expand.platform.clock import Task, Wait, poll_problems, retry
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.errors import QuorumError
from metalk8s_expand.platform.messages import Hint, Notice, Text
from metalk8s_expand.platform.salt.no_op_states import OVERRIDES_KEY
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS, PREPARE_NODE_SLS
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.slow_master import wait_for_services
from metalk8s_expand.runs.steps import Step, StepName, is_changed_by

HEALTH_TIMEOUT_S = 120.0


def reason_to_check_host(plan: NodePlan) -> str | None:
    return "the expansion will change the host" if reason_to_deploy(plan) else None


def reason_to_prepare(plan: NodePlan) -> str | None:
    """A new, declared host is prepared ahead, unless it already is, or has a Node or a minion."""
    return plan.preparation_gap


def prepare_host(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Install software on a host that may have no Node, and record that for later runs."""
    run, plan, progress = expansion.run, expansion.plans[node.name], expansion.nodes[node.name]
    # For one that is prepared already, ``waiting_hosts.suspend`` does the work after the run.
    if not plan.is_prepared:
        states = plan.adjustments.preparation
        assert states is not None, "the step is only planned if the deployment supports it"
        yield from wait_for_services(
            run, node.name, StepName.PREPARE, plan.traits.required_services
        )
        # A host that has the cluster's secrets never counts as prepared.
        if not progress.is_former_node:
            prepared_hosts.mark_started(run.cluster, node, progress.machine_id)
            run.trusted_hosts[node.name] = node
        _set_up_salt_ssh(expansion, node)
        # The states depend on whether an earlier attempt has installed the minion.
        set_up = partial(get_installer(run.cluster, node).set_up_preparation, run, node, states)
        yield from RetryLoop(expansion, node, StepName.PREPARE, PREPARE_NODE_SLS).run(set_up)
        # After a failure, the job may still be running and need the entry.
        roster.delete_entry(run.cluster.opts, node.name)
        if not progress.is_former_node:
            prepared_hosts.mark_finished(run.cluster, node, progress.machine_id)
    progress.is_prepared = True


def _set_up_salt_ssh(expansion: Expansion, node: NodeSpec) -> None:
    run = expansion.run
    if expansion.plans[node.name].traits.uses_salt_ssh:
        roster.store_entry(run.cluster.opts, expansion.settings, node, node.name)
    if expansion.nodes[node.name].has_salt_leftovers and not expansion.is_prepared(node.name):
        get_installer(run.cluster, node).clear_salt_leftovers(run, expansion.settings, node)


def reason_to_check_health(plan: NodePlan) -> str | None:
    is_needed = plan.node.is_control_plane and is_changed_by(EXPANSION_STEPS, plan)
    return "the control plane must be able to do without the node" if is_needed else None


def wait_for_control_plane(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Wait until etcd can add or restart the node's member without losing its quorum."""
    ensure_not_terminating(expansion, node, "add")
    run, cluster = expansion.run, expansion.run.cluster

    def find_problems() -> list[Notice]:
        snapshot = read_snapshot(cluster)
        return cluster_checks.find_health_problems(
            cluster, snapshot, expansion.settings, [node]
        ) or find_voter_problems(cluster, snapshot.members or (), [expansion.plans[node.name]])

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


def reason_to_drain(plan: NodePlan) -> str | None:
    if plan.displaced:
        return describe_displaced(plan.displaced)
    return None if plan.displaced is None else "an earlier run has not finished its drain"


def drain_node(expansion: Expansion, node: NodeSpec) -> Task[str]:
    run = expansion.run
    update = expansion.plans[node.name].update
    assert update is not None, "only an existing Node is drained"
    ensure_not_terminating(expansion, node, "drain")
    yield from cordons.hold(expansion, node.name)
    preview = run.build_command(dry_run=expansion.options.is_reviewed)
    drain = Drain(
        run,
        Departure(update.before, ()),
        run.workloads.limit(expansion.plan.consent, node.name),
        expansion.plan.drain_timeout_s,
        Hint("declare its previous labels and taints, and run ", preview),
        lambda: expansion.future_nodes,
        update.displaces,
    )
    summary = yield from drain.evict()
    yield from drain.wait_for_recovery()
    wait = Wait("the API to respond", cordons.WRITE_TIMEOUT_S, hint=RETRY_HINT)
    yield from retry(wait, partial(drain.save, is_finished=True), run.clock)
    return summary


def reason_to_revert_roles(plan: NodePlan) -> str | None:
    if reverted := plan.role_change.reverted:
        return f"an earlier run began to add {', '.join(reverted)}, but that is no longer declared"
    return None


def reason_to_register(plan: NodePlan) -> str | None:
    if plan.node_obj is None:
        return "no Node of this name exists"
    # Other nodes act on role labels, so the deploy step sets new ones at the last moment.
    if not plan.changes or plan.role_change.added:
        return None
    return f"the Node differs from the declaration in {format_count(len(plan.changes), 'field')}"


def register_node(expansion: Expansion, node: NodeSpec) -> Task[None]:
    run, plan, progress = expansion.run, expansion.plans[node.name], expansion.nodes[node.name]
    node_obj = run.cluster.kube.node(node.name)
    if node_registration.may_have_stale_proxy(run.cluster, node.name, node_obj):
        progress.has_stale_proxy = True
    if node_obj is None:
        yield from wait_for_orphaned_pods(run, node.name)
    if plan.has_step(StepName.DEPLOY):
        is_prepared = expansion.is_prepared(node.name)
        yield from expansion.hosts.ensure_only_host(node, StepName.REGISTER, is_prepared)
    if node_obj is None:
        # Only then may a rollback delete it.
        run.journal.node_created(node.name)
        progress.is_created = True
    elif plan.is_joining:
        # Its kubelet or an operator may have created it, and its labels attract workloads.
        yield from cordons.hold(expansion, node.name)
    node_registration.register(
        run.cluster.kube, node, is_proxy_stale=progress.has_stale_proxy, may_stop=expansion.may_stop
    )


def reason_to_reconnect(plan: NodePlan) -> Text | None:
    return plan.diagnosis.reconnect_reason


def reconnect_minion(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Restart the minion over SSH, and accept its key if it matches the one on the host."""
    ensure_not_terminating(expansion, node, "reconnect")
    run, cluster = expansion.run, expansion.run.cluster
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


def reason_to_deploy(plan: NodePlan) -> Text | None:
    if not plan.is_deployed:
        return NEVER_DEPLOYED
    if added := plan.role_change.added:
        return f"it takes on {', '.join(added)}"
    diagnosis = plan.diagnosis
    return diagnosis.deploy_reason or ("redeploy=True requests it" if diagnosis.redeploy else None)


def deploy_node(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Run ``metalk8s.orchestrate.deploy_node``. ``RetryLoop.run`` starts and repeats it."""
    run, name, journal = expansion.run, node.name, expansion.run.journal
    plan = expansion.plans[name]
    traits, adjustments = plan.traits, plan.adjustments
    is_prepared = expansion.is_prepared(name)
    yield from wait_for_services(run, name, StepName.DEPLOY, traits.required_services)
    yield from expansion.hosts.ensure_only_host(node, StepName.DEPLOY, is_prepared)
    run.ensure_alone()
    _set_up_salt_ssh(expansion, node)
    if adjustments.etcd_join:
        yield from _set_up_etcd_member(expansion, node, adjustments.etcd_join)
    if node.is_etcd and traits.manages_etcd_member:
        journal.update(name, host_learner=format_peer_url(node.address))
    # A deployed node gets the labels of its new roles only now that etcd has accepted it.
    if plan.role_change.added:
        label_node(expansion, node)
    yield from cordons.hold_for_deployment(expansion, name)
    if expansion.options.probe is not False:
        yield from pod_verification.mark_pending(expansion, name)
    # What a later run has to finish if this one is interrupted is stored with the job's ID.
    journal.update(name, deferred=adjustments.deferred_work)
    if plan.is_joining:
        journal.update(name, is_joining=True)
    # From here on, the host may have the cluster's secrets.
    prepared_hosts.forget(run.cluster, name)

    def recheck() -> Task[None]:
        # The deployment may restart a voter, and another may have failed since the health step.
        learner = expansion.learners.get(name)
        if node.is_etcd and (learner is None or learner.is_voter):
            yield from wait_for_control_plane(expansion, node)

    options, no_ops = _adjust_states(expansion, plan)
    loop = RetryLoop(expansion, node, StepName.DEPLOY, DEPLOY_NODE_SLS, no_ops)
    deployment = loop.run(lambda: options, recheck)
    # This drives that task, and meanwhile starts the Pod test's Pod on another node.
    yield from pod_verification.start_peer_during(expansion, name, deployment)
    if learner := expansion.learners.get(name):
        # The deployment has normally waited for the promotion, so this returns immediately.
        yield from learner.wait_for_promotion()
    elif journal.record.get(name).host_learner:
        journal.forget_learner(name)
    _record_deployment(expansion, name)


def _adjust_states(
    expansion: Expansion, plan: NodePlan
) -> tuple[dict[str, object], tuple[str, ...]]:
    """Return the ``orchestrate`` pillar, and the IDs of the states to skip."""
    adjustments, options = plan.adjustments, dict(plan.traits.options)
    is_prepared = expansion.is_prepared(plan.name)
    if expansion.nodes[plan.name].is_prepared:
        options["prepared"] = True
    if overrides := adjustments.build_overrides(plan.name, is_prepared):
        options[OVERRIDES_KEY] = overrides
    no_ops = adjustments.no_ops
    if uncordon := plan.traits.uncordon_state.format(node=plan.name):
        no_ops += (uncordon,)
    if is_prepared and adjustments.preparation:
        no_ops += adjustments.preparation.repeated
    return options, no_ops


def _record_deployment(expansion: Expansion, name: str) -> None:
    cluster = expansion.run.cluster
    if expansion.plans[name].traits.uses_salt_ssh:
        roster.delete_entry(cluster.opts, name)
    expansion.nodes[name].is_created = False
    expansion.run.journal.update(name, is_created=False, unfinished=None)
    with expansion.attempt(f"the update of the former hosts of {name}"):
        abandoned_hosts.forget_current(cluster, name)
    if expansion.nodes[name].has_stale_proxy:
        with expansion.attempt(f"the removal of the API proxy label of {name}"):
            unmark_stale(cluster.kube, [name])


def _set_up_etcd_member(expansion: Expansion, node: NodeSpec, etcd_join: EtcdJoin) -> Task[None]:
    """Get etcd and the host ready for the member that the deployment is about to start."""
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

    learner = Learner(run, node.name, format_peer_url(node.address), find_other_address)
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


def reason_to_verify(plan: NodePlan) -> str | None:
    if is_changed_by(EXPANSION_STEPS, plan):
        return "every change is verified"
    if plan.diagnosis.problems or health.find_ready_problems(plan.node_obj or {}):
        return "it is deployed but unhealthy, so expand only waits for it to recover"
    return None


def reason_to_uncordon(plan: NodePlan) -> str | None:
    """Only a cordon of our own is ever removed."""
    node_obj = plan.node_obj
    if node_obj is None:
        return "a new Node is cordoned until it is verified"
    if plan.displaced is not None:
        return "the drain cordons it, unless someone else has"
    if awaits_pod_test(node_obj) and not reason_to_deploy(plan):
        return "it has not passed the Pod test since its deployment"
    if has_claimed_cordon(node_obj):
        return "it has not been verified since its deployment"
    return "it is still cordoned from its registration" if is_cordoned_by_us(node_obj) else None


def uncordon_node(expansion: Expansion, node: NodeSpec) -> None:
    node_registration.uncordon(expansion.run.cluster.kube, node.name, declared=node)


# The first two have no ``run``, because ``host_checks`` does them for all nodes together.
EXPANSION_STEPS: tuple[Step, ...] = (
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
    Step(
        name=StepName.PREPARE,
        purpose="a new host has its minion, packages and images; the cluster is unchanged",
        reason=reason_to_prepare,
        run=prepare_host,
    ),
    Step(
        name=StepName.HEALTH,
        purpose="the control plane is healthy, before one of its nodes is changed",
        reason=reason_to_check_health,
        run=wait_for_control_plane,
        changes=False,
    ),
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
        changes=False,
    ),
    Step(
        name=StepName.UNCORDON,
        purpose="Pods can be scheduled on the node",
        reason=reason_to_uncordon,
        run=uncordon_node,
    ),
)
