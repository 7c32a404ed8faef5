"""Refuse a plan that loses something without consent, or restarts a voter that the quorum needs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_us
from metalk8s_expand.cluster.nodes.roles import ETCD
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.drain_rules import select_daemon_set_pods
from metalk8s_expand.cluster.workloads.loss_rules import Departure, describe_losses
from metalk8s_expand.cluster.workloads.prediction import predict_losses
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.errors import ConflictError, ExpandError, QuorumError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, NodeObject
from metalk8s_expand.platform.messages import Command, Hint, Notice, Text, label_with_node
from metalk8s_expand.runs.down_nodes import discount, read_down
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.options import RunOptions
from metalk8s_expand.runs.plans import build_rejection
from metalk8s_expand.runs.steps import StepName

INITIAL_CLUSTER_FLAG = "--initial-cluster="
MIN_VOTERS_FOR_RESTART = 3


def add_losses(
    kube: Kube, plan: Plan, node_objects: Mapping[str, NodeObject], clock: Clock
) -> Plan:
    """Predict the losses of all nodes together, because their Pods compete for the same room."""
    drained = {e.name: e.displaced for e in plan.nodes if e.displaced is not None and e.steps}
    if not drained:
        return plan
    departures = [
        Departure(node_objects[name], pods, daemons=select_daemon_set_pods(pods))
        for name, pods in drained.items()
    ]
    changed = {each.name: _predict_node(each) for each in plan.nodes if each.changes_node}
    targets = [each for each in {**node_objects, **changed}.values() if each]
    losses = predict_losses(kube, departures, targets, clock).losses
    nodes = (replace(each, losses=losses.get(each.name, ())) for each in plan.nodes)
    return replace(plan, nodes=tuple(nodes))


def _predict_node(node_plan: NodePlan) -> NodeObject | None:
    """Return the Node as the displaced Pods will find it, or None if they cannot count on it."""
    update = node_plan.update
    if update and node_plan.has_step(StepName.DRAIN):
        # It gains nothing before its own drain, which may come last.
        return update.after if update.only_drops_labels else None
    if update is None or not node_plan.is_deployed:
        node = manifest.build_manifest(node_plan.node)
        node["metadata"]["labels"] = manifest.predict_labels(node_plan.node, node)
        return {**node, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}
    if is_cordoned_by_us(update.before):
        return {**update.after, "spec": {**update.after["spec"], "unschedulable": False}}
    return update.after


def check_consent(
    plan: Plan, options: RunOptions, repeat: Callable[..., Command]
) -> ExpandError | None:
    """``repeat`` builds the same call with other arguments. A preview leads to a preview."""
    refused = plan.refused_losses
    if not refused:
        return None
    command = repeat(accept_loss=plan.consent.widen(refused), dry_run=options.is_reviewed)
    return build_rejection(
        ConflictError,
        format_names(list(dict.fromkeys(loss.node for loss in refused))),
        describe_losses(refused),
        Hint(
            "fix these problems, keep the labels and taints, or accept the loss: ",
            command,
        ),
    )


def check_voters(
    cluster: ClusterContext, members: Sequence[Member], node_plans: Sequence[NodePlan]
) -> QuorumError | None:
    """Return an error if deploying any of these nodes could make etcd lose its quorum."""
    problems = find_voter_problems(cluster, members, node_plans)
    if not problems:
        return None
    first = next(each.node for each in node_plans if each.name == problems[0].node)
    return QuorumError(
        "a deployment may restart an etcd voter that the quorum needs, so nothing was started",
        code="voter-restart-unsafe",
        problems=problems,
        hint=_choose_hint(discount(members, read_down(cluster.kube)), first),
        log=verification.LOG_LOCATION,
    )


def _choose_hint(members: Sequence[Member], node: NodeSpec) -> Text | None:
    """Return how to give etcd a voter to spare."""
    voters = quorum.list_voters(members)
    if unhealthy := [voter for voter in voters if not voter.healthy]:
        # Removing a voter does not help unless enough healthy ones remain.
        needs_successor = len(voters) - len(unhealthy) < MIN_VOTERS_FOR_RESTART
        return quorum.format_repair_hint(members, unhealthy, needs_successor)
    if 0 < len(voters) < MIN_VOTERS_FOR_RESTART:
        return Hint(
            f"etcd needs {MIN_VOTERS_FOR_RESTART} voters to restart one: first add a node with the"
            " etcd role, or remove this node and add it again: ",
            node.replace_commands(),
        )
    return None


def find_voter_problems(
    cluster: ClusterContext, members: Sequence[Member], node_plans: Iterable[NodePlan]
) -> list[Notice]:
    """Return a message for each way in which deploying these nodes could cost etcd its quorum.

    A deployment may list the current members in the flags of each etcd Pod, and then restarts the
    node's member if they have changed. Nodes are deployed one at a time, so each counts alone.
    """
    etcd_plans = [node_plan for node_plan in node_plans if node_plan.deploys_etcd]
    members = discount(members, read_down(cluster.kube)) if etcd_plans else ()
    problems: list[Notice] = []
    for node_plan in etcd_plans:
        member = find_by_peer_url(members, etcd_members.format_peer_url(node_plan.node.address))
        if member is None:
            continue
        restart_problems = quorum.find_restart_problems(members, member)
        if restart_problems and _may_restart_member(cluster, node_plan, members):
            problems += [
                label_with_node("voter-restart-unsafe", node_plan.name, Hint(problem))
                for problem in restart_problems
            ]
    return problems


def _may_restart_member(
    cluster: ClusterContext, node_plan: NodePlan, members: Sequence[Member]
) -> bool:
    """Return whether deploying this node has to be treated as a restart of its etcd member.

    With three or more voters, every deployment counts as a restart, because the operator can repair
    the other members first. With fewer, that rule would prevent a run from resuming the addition of
    the second voter. A resumed deployment then counts only if the membership has changed, since it
    otherwise writes the same Pod manifest again.
    """
    if len(quorum.list_voters(members)) >= MIN_VOTERS_FOR_RESTART:
        return True
    new_roles = node_plan.role_change.new_roles
    if new_roles and ETCD not in new_roles:
        return True
    if node_plan.is_requested_redeploy and not _is_joining(cluster, node_plan.name):
        return True
    if not node_plan.traits.rewrites_etcd_peers:
        return False
    initial_cluster = _read_initial_cluster(cluster, node_plan.name)
    if initial_cluster is None:
        # The kubelet of a node that is still joining may not have reported the Pod yet.
        return not _is_joining(cluster, node_plan.name)
    return initial_cluster != {
        f"{member.name}={url}" for member in members if member.name for url in member.peer_urls[:1]
    }


def _is_joining(cluster: ClusterContext, name: str) -> bool:
    """Return whether the run that began to add the node has ended before it was in service."""
    record = read_journal(cluster.kube)
    return record is not None and record.get(name).is_joining


def _read_initial_cluster(cluster: ClusterContext, name: str) -> set[str] | None:
    """Return each NAME=URL in the flags of a node's etcd Pod, or None if they are unknown."""
    pod = cluster.kube.pod(SYSTEM_NAMESPACE, f"etcd-{name}") or {}
    for container in (pod.get("spec") or {}).get("containers") or ():
        for flag in container.get("command") or ():
            if flag.startswith(INITIAL_CLUSTER_FLAG):
                return set(flag.removeprefix(INITIAL_CLUSTER_FLAG).split(","))
    return None
