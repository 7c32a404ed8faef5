"""Build the plan of an expansion by comparing the nodes in the pillar with the Node objects."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.health import is_deployed
from metalk8s_expand.cluster.nodes.manifest import OwnedFields
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.cluster.workloads.recovery_rules import load_disturbance
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import NodeDiagnosis
from metalk8s_expand.operations.expansion.steps import (
    EXPANSION_STEPS,
    NEVER_DEPLOYED,
    DeclaredNode,
    reason_to_deploy,
)
from metalk8s_expand.operations.registration.blockers import (
    ListPods,
    SchedulingChange,
    find_blocker,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject
from metalk8s_expand.platform.messages import Hint, Notice, build_command, label_with_node
from metalk8s_expand.runs.steps import StepName, select_steps


def build_plan(
    settings: Settings,
    node_objects: Mapping[str, NodeObject],
    names: Iterable[str] | None = None,
    conditions: Mapping[str, NodeDiagnosis] | None = None,
    owned: Mapping[str, OwnedFields] | None = None,
    get_traits: Callable[[NodeSpec], Traits] = lambda node: Traits(),
    list_pods: ListPods = lambda name: (),
) -> Plan:
    """Return the plan for the named nodes, or for all declared nodes if ``names`` is None.

    All mappings are keyed by node name. ``conditions`` has the health diagnosis of each deployed
    node; one that is missing counts as unhealthy. ``owned`` has the fields, such as labels and
    taints, that this tool set on each Node earlier and may therefore remove. ``get_traits`` queries
    the file server, so it is only called for the nodes to deploy.

    Raises SettingsError if a name is not declared in the pillar.
    """
    conditions = conditions or {}
    owned = owned or {}
    node_plans = []
    for node in settings.select_nodes(names):
        node_plan = build_node_plan(
            node,
            node_objects.get(node.name),
            conditions.get(node.name),
            owned.get(node.name, manifest.NOTHING_OWNED),
            get_traits,
            list_pods,
        )
        skipped_checks = tuple(sorted(settings.get_skipped_checks(node.name)))
        node_plans.append(replace(node_plan, skipped_checks=skipped_checks))

    needed = [plan for plan in node_plans if plan.is_needed]
    return Plan(
        nodes=order_nodes(needed),
        unchanged=tuple(plan.name for plan in node_plans if not plan.is_needed),
        max_parallel=settings.max_parallel,
    )


def order_nodes(node_plans: Collection[NodePlan]) -> tuple[NodePlan, ...]:
    """Return the control-plane nodes in the order in which they join, and then the workers."""
    control_plane = [plan for plan in node_plans if plan.node.is_control_plane]
    # Masters without etcd go last: an API server only lists the members that exist when it is
    # deployed, and workers may be waiting for the first new member. And no host that is ready
    # should wait for the preparation of another.
    control_plane.sort(key=lambda plan: (not plan.node.is_etcd, plan.prepares_ahead))
    return (*control_plane, *(plan for plan in node_plans if not plan.node.is_control_plane))


def build_node_plan(
    node: NodeSpec,
    node_obj: NodeObject | None,
    condition: NodeDiagnosis | None = None,
    owned: OwnedFields = manifest.NOTHING_OWNED,
    get_traits: Callable[[NodeSpec], Traits] = lambda node: Traits(),
    list_pods: ListPods = lambda name: (),
) -> NodePlan:
    """Return the steps that one node needs, or the reason why the run must reject it.

    ``node_obj`` is None if the Node does not exist yet. ``build_plan`` describes the other
    arguments.
    """
    changes = manifest.find_drift(node, node_obj or {}, owned)
    diagnosis = condition or NodeDiagnosis()
    blocker = diagnosis.blocker
    role_change = diagnosis.role_change
    if node_obj is not None:
        changing_roles = role_change.reverted + (role_change.added if diagnosis.redeploy else ())
        blocker = find_blocker(node, node_obj, blocker, changing_roles) or blocker
    if blocker:
        return NodePlan(node, changes=changes, blocker=blocker, role_change=role_change)

    update = SchedulingChange.create(node, node_obj, changes) if node_obj else None
    displaced = _plan_drain(update, list_pods) if update else None
    declared_node = DeclaredNode(node_obj, len(changes), condition, displaced)
    if node_obj is not None and reason_to_deploy(declared_node):
        # The deployment must log in exactly as the preflight has, which also shows that this works.
        node = replace(node, omitted_ssh=frozenset())
        changes = manifest.find_drift(node, node_obj, owned)
        declared_node = replace(declared_node, change_count=len(changes))
    return NodePlan(
        node,
        steps=select_steps(EXPANSION_STEPS, declared_node),
        changes=changes,
        update=update,
        displaced=displaced or (),
        problems=diagnosis.problems,
        is_registered=node_obj is not None,
        is_deployed=node_obj is not None and is_deployed(node_obj),
        hint=diagnosis.hint,
        traits=get_traits(node) if reason_to_deploy(declared_node) else Traits(),
        is_requested_redeploy=diagnosis.redeploy
        and not diagnosis.deploy_reason
        and not role_change.new_roles,
        role_change=role_change,
    )


def _plan_drain(update: SchedulingChange, list_pods: ListPods) -> list[PodObject] | None:
    """Return the Pods to drain, or None. An unfinished drain may have none left."""
    displaced = update.find_displaced(list_pods)
    is_resumed = update.may_displace and load_disturbance(update.before)
    return displaced if displaced or is_resumed else None


@dataclass(frozen=True)
class NewHosts:
    """The state of the hosts that have never been deployed."""

    # What each host lacks, or None if it is prepared. Hosts that cannot be prepared are absent.
    gaps: Mapping[str, str | None]
    # The hosts that an earlier run has begun to prepare.
    recorded: Collection[str]

    def list_warnings(self, node_plans: Iterable[NodePlan]) -> list[Notice]:
        return [
            _describe_unchecked_host(each.name)
            for each in node_plans
            if each.name in self.recorded and each.traits.uses_salt_ssh
            if not each.is_prepared and not each.prepares_ahead
        ]


def inspect_new_hosts(
    cluster: ClusterContext, snapshot: ClusterSnapshot, node_plans: Iterable[NodePlan]
) -> NewHosts:
    new = {
        each.name: each.node
        for each in node_plans
        if each.has_step(StepName.DEPLOY) and not each.is_deployed
    }
    if not new:
        return NewHosts({}, ())
    records = prepared_hosts.read(cluster, snapshot.nodes, list(new), snapshot.removed)
    gaps = {name: record.explain_gap(new[name]) for name, record in records.items()}
    # With both a Node and a minion, a waiting master would enter the other nodes' API proxies.
    unrecorded = new.keys() - records.keys() - snapshot.nodes.keys()
    # An accepted minion may be a former or half-deployed node, with a kubelet and certificates.
    keys = cluster.keys()
    blank = [name for name in unrecorded if name == snapshot.removed or not keys.is_verified(name)]
    gaps.update(dict.fromkeys(blank, NEVER_DEPLOYED))

    return NewHosts(gaps, records.keys())


def _describe_unchecked_host(name: str) -> Notice:
    message = Hint(
        "this run cannot prepare it again, and deploy_node skips its own checks of a host that has"
        " a minion; to get those checks, first run: ",
        build_command("remove_node", name),
    )
    return label_with_node("preparation-outdated", name, message)
