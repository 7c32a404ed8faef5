"""The warnings of an expansion's plan."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from metalk8s_expand.cluster import calico
from metalk8s_expand.cluster.config.settings import PILLAR, Settings
from metalk8s_expand.cluster.config.sources import describe_empty_declaration
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.health.pod_network import PodNetworkStatus
from metalk8s_expand.cluster.health.verification import find_undeclared_without_member
from metalk8s_expand.cluster.hosts import unverified_hosts
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.cordon import describe_external_cordon, is_cordoned_by_deployment
from metalk8s_expand.cluster.nodes.pod_routes import BGP_STARTUP_WAIT_S, Peer, list_dead_bgp_peers
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan, adds_etcd_member
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Command, Hint, Notice, label_with_node
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.platform.salt.master import find_ignored_options
from metalk8s_expand.runs.reports.report import DEAD_PEERS_CODE
from metalk8s_expand.runs.steps import StepName

EVEN_MEMBERS_CODE = "etcd-even-members"


def find_dead_peers(
    kube: Kube, nodes: Iterable[NodeObject], node_plans: Iterable[NodePlan]
) -> list[str]:
    """Return the names of the dead BGP peers that delay routes, unless the plan repairs them."""
    entering = {node_plan.name for node_plan in node_plans if node_plan.enters_service}
    peers = [Peer.from_node(node_obj) for node_obj in nodes]
    dead = [name for name in list_dead_bgp_peers(peers) if name not in entering]
    return dead if dead and calico.routes_need_bgp(kube, peers) else []


def describe_dead_peers(names: Sequence[str], network: PodNetworkStatus | None) -> list[Notice]:
    if not names:
        return []
    message = (
        f"each new node stays cordoned for up to {BGP_STARTUP_WAIT_S:.0f} s more, because Calico"
        f" waits for the Nodes that are not Ready: {format_names(names)}."
    )
    if network and not network.tolerates_unfinished(1):
        message += (
            " So few nodes work that MetalK8s may taint them meanwhile, and evict their Pods."
        )
    message += " To avoid that, first repair those Nodes, or remove them with remove_node"
    return [Notice(DEAD_PEERS_CODE, message)]


def find_warnings(
    cluster: ClusterContext, snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> list[Notice]:
    """Return all warnings about the plan and the cluster, in the order in which they are shown."""
    warnings = _describe_even_member_count(snapshot, settings, plan)
    warnings += find_undeclared_without_member(snapshot, {*settings.nodes, *plan.unfinished})
    warnings += _describe_external_cordons(snapshot, settings, plan)
    warnings += _describe_late_failures(settings, plan)
    warnings += unverified_hosts.find_warnings(cluster.opts, settings, plan.hosts_to_check)
    warnings += plan.warnings
    warnings += find_ignored_options(cluster.opts)
    if not settings.nodes:
        warnings.append(describe_empty_declaration(cluster.opts))
    if plan.capacity_warning:
        warnings.append(plan.capacity_warning)
    if plan.deploying:
        warnings += capacity.find_open_file_problems(cluster.opts, len(settings.nodes))
    return warnings


def _describe_even_member_count(
    snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> list[Notice]:
    """Warn if the members that this plan adds to etcd make their number even."""
    members = snapshot.members if adds_etcd_member(plan) else None
    # If etcd is unavailable, the check of the cluster's health reports that.
    if members is None:
        return []
    voters = [member for member in members if not member.learner]
    missing = {
        node.name
        for node in settings.nodes.values()
        if node.is_etcd and find_by_peer_url(voters, format_peer_url(node.address)) is None
    }.difference(voter.name for voter in voters)
    joining = missing & plan.deploying
    total = len(voters) + len(joining)
    # An operator who adds the declared nodes one by one has to pass through an even number.
    is_temporary = (len(voters) + len(missing)) % 2 == 1
    if not joining or total % 2 or is_temporary:
        return []
    message = (
        f"with the new nodes, etcd has {total} members, which tolerate no more failures than"
        f" {total - 1}: declare one etcd node more or fewer in {PILLAR}:nodes"
    )
    return [Notice(EVEN_MEMBERS_CODE, message)]


def _describe_external_cordons(
    snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> list[Notice]:
    """Warn about declared nodes that were cordoned outside this tool.

    Either an operator cordoned them on purpose, or a deployment that was started by other means
    failed halfway.
    """
    node_plans = {node_plan.name: node_plan for node_plan in plan.nodes}
    warnings: list[Notice] = []
    for name, node_obj in snapshot.nodes.items():
        cordoned_by = describe_external_cordon(node_obj)
        if name not in settings.nodes or not cordoned_by or termination.is_terminating(node_obj):
            continue
        node_plan = node_plans.get(name) or NodePlan(settings.nodes[name])
        is_taken_over = node_plan.has_step(StepName.DEPLOY) and is_cordoned_by_deployment(node_obj)
        if node_plan.blocker or is_taken_over:
            continue
        if node_plan.traits.cordons_node and not node_plan.adjustments.skipped_uncordon:
            message = f"its deployment removes the cordon by {cordoned_by}"
            warnings.append(label_with_node("cordon-removed", name, message))
            continue
        outcome = "; expand leaves it cordoned"
        if node_plan.adjustments.deferred:
            outcome += ", and spreads CoreDNS in the first run after it is uncordoned"
        warnings += [problem.extend(outcome) for problem in health.find_cordon_problems(node_obj)]
    return warnings


def _describe_late_failures(settings: Settings, plan: Plan) -> list[Notice]:
    """Return a warning for each working node whose last deployment failed just before its end.

    A deployment may uncordon the node before it runs its last Salt states. If one of those fails,
    the node is already working, so it is not deployed again unless the operator requests that.
    """
    warnings: list[Notice] = []
    for name, job in plan.late_failures.items():
        message = Hint(
            "its last deployment failed after uncordoning it; to see what is missing: ",
            Command(f"salt-run jobs.lookup_jid {job}"),
            "; to repeat the deployment: ",
            settings.nodes[name].command(redeploy=True),
        )
        warnings.append(label_with_node("deployment-failed-late", name, message))
    return warnings
