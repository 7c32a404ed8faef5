"""The warnings of an expansion's plan. Each names a risk, or something to act on."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from metalk8s_expand.cluster import calico
from metalk8s_expand.cluster.config.settings import PILLAR, Settings
from metalk8s_expand.cluster.config.sources import describe_empty_declaration
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.health.pod_network import ANY_CONDITION, PodNetworkStatus
from metalk8s_expand.cluster.health.verification import find_undeclared_without_member
from metalk8s_expand.cluster.hosts import unverified_hosts
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.cordon import describe_external_cordon, is_cordoned_by_deployment
from metalk8s_expand.cluster.nodes.manifest import list_kept_annotations
from metalk8s_expand.cluster.nodes.pod_routes import BGP_STARTUP_WAIT_S, Peer, list_dead_bgp_peers
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import LastDeployment
from metalk8s_expand.operations.registration.orphaned_pods import predict_remaining_pods
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_first_names, format_names
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    build_command,
    label_with_node,
    to_notice,
)
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.platform.salt.master import find_ignored_options
from metalk8s_expand.runs.reports.report import DEAD_PEERS_CODE
from metalk8s_expand.runs.steps import StepName

EVEN_MEMBERS_CODE = "etcd-even-members"


def predict_risks(
    cluster: ClusterContext, snapshot: ClusterSnapshot, plan: Plan, clock: Clock
) -> Iterator[Notice]:
    """Say what would hold up the nodes' steps, or cannot be verified after them."""
    changing = [each for each in plan.nodes if each.changes_node]
    new = [each.name for each in changing if each.node_obj is None]
    yield from predict_remaining_pods(cluster.kube, new, snapshot.removed, clock)
    versions = {each.node.version for each in changing if each.traits.network_monitor}
    if plan.pod_network is None and any(
        resolve_deployment(cluster, version).monitors_pod_network(cluster, version)
        for version in versions
    ):
        yield to_notice(
            "cannot verify that the new nodes reach the existing Pods: no Node reports"
            f" {ANY_CONDITION}; check node-problem-detector"
        )


def find_warnings(
    cluster: ClusterContext, snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> Iterator[Notice]:
    """Say what is wrong with the cluster or its declaration, whatever the run does."""
    yield from _describe_even_member_count(snapshot, settings, plan)
    yield from find_undeclared_without_member(snapshot, {*settings.nodes, *plan.unfinished})
    yield from _describe_external_cordons(snapshot, settings, plan)
    yield from _describe_undeclared_logins(snapshot, settings, plan)
    yield from unverified_hosts.find_warnings(cluster.opts, settings, plan.hosts_to_check)
    yield from find_ignored_options(cluster.opts)
    if not settings.nodes:
        yield describe_empty_declaration(cluster.opts)
    if plan.deploying:
        yield from capacity.find_open_file_problems(cluster.opts, len(settings.nodes))


def find_dead_peers(
    kube: Kube, nodes: Iterable[NodeObject], repaired: Collection[str]
) -> list[str]:
    """Return the names of the dead BGP peers that delay a new node's routes."""
    peers = [Peer.from_node(node_obj) for node_obj in nodes]
    dead = [name for name in list_dead_bgp_peers(peers) if name not in repaired]
    return dead if dead and calico.routes_need_bgp(kube, peers) else []


def describe_dead_peers(names: Sequence[str], network: PodNetworkStatus | None) -> list[Notice]:
    message = (
        f"each new node stays cordoned for up to {BGP_STARTUP_WAIT_S:.0f} s more, because Calico"
        f" waits for the Nodes that are not Ready: {format_names(names)}."
    )
    if network and not network.tolerates_unfinished(1):
        message += (
            " So few nodes work that MetalK8s may taint them meanwhile, and evict their Pods."
        )
    message += " To avoid that, first repair those Nodes, or remove them with remove_node"
    return [Notice(DEAD_PEERS_CODE, message)] if names else []


def describe_redeployed(names: Sequence[str]) -> list[Notice]:
    message = (
        f"an unfinished run of this request has already deployed {format_first_names(names)}"
        " again, so that is not repeated"
    )
    return [to_notice(message)] if names else []


def describe_outdated_preparation(name: str) -> Notice:
    message = Hint(
        "this run cannot prepare it again, and deploy_node skips its own checks of a host that has"
        " a minion; to get those checks, first run: ",
        build_command("remove_node", name),
    )
    return label_with_node("preparation-outdated", name, message)


def describe_late_failures(
    settings: Settings, plan: Plan, last_deployments: Mapping[str, LastDeployment]
) -> Iterator[Notice]:
    """A node works if only the states after its uncordon have failed, so it is left alone."""
    working = set(plan.unchanged).union(
        each.name
        for each in plan.nodes
        if each.changes_node and not each.has_step(StepName.DEPLOY)
        if not each.diagnosis.problems and not each.role_change.reverted
    )
    for name, last in last_deployments.items():
        if last.succeeded is False and name in working:
            message = Hint(
                "its last deployment failed after uncordoning it; to see what is missing: ",
                Command(f"salt-run jobs.lookup_jid {last.job}"),
                "; to repeat the deployment: ",
                settings.nodes[name].command(redeploy=True),
            )
            yield label_with_node("deployment-failed-late", name, message)


def _describe_even_member_count(
    snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> Iterator[Notice]:
    if snapshot.members is None:
        return
    voters = [member for member in snapshot.members if not member.learner]
    missing = {
        node.name
        for node in settings.nodes.values()
        if node.is_etcd and find_by_peer_url(voters, format_peer_url(node.address)) is None
    }.difference(voter.name for voter in voters)
    joining = missing & plan.deploying
    total = len(voters) + len(joining)
    # An operator who adds the declared nodes one by one has to pass through an even number.
    if joining and total % 2 == 0 and (len(voters) + len(missing)) % 2 == 0:
        yield Notice(
            EVEN_MEMBERS_CODE,
            f"with the new nodes, etcd has {total} members, which tolerate no more failures than"
            f" {total - 1}: declare one etcd node more or fewer in {PILLAR}:nodes",
        )


def _describe_external_cordons(
    snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> Iterator[Notice]:
    node_plans = {each.name: each for each in plan.nodes}
    for name, node_obj in snapshot.nodes.items():
        cordoned_by = describe_external_cordon(node_obj)
        if name not in settings.nodes or not cordoned_by or termination.is_terminating(node_obj):
            continue
        each = node_plans.get(name) or NodePlan(settings.nodes[name])
        if each.blocker or (each.has_step(StepName.DEPLOY) and is_cordoned_by_deployment(node_obj)):
            continue
        if each.traits.cordons_node and not each.adjustments.skipped_uncordon:
            message = f"its deployment removes the cordon by {cordoned_by}"
            yield label_with_node("cordon-removed", name, message)
        else:
            for problem in health.find_cordon_problems(node_obj):
                yield problem.extend("; expand leaves it cordoned")


def _describe_undeclared_logins(
    snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> Iterator[Notice]:
    deploying = plan.deploying
    names = [
        name
        for name in plan.names
        if name not in deploying and health.is_deployed(snapshot.nodes.get(name, {}))
        if list_kept_annotations(settings.nodes[name], snapshot.nodes[name])
    ]
    if names:
        message = Hint(
            f"the declaration omits SSH settings of {format_first_names(names)}. Their annotations"
            " stay for MetalK8s, but expand logs in without them; copy them from: ",
            build_command("declare"),
        )
        yield Notice("ssh-settings-undeclared", message)
