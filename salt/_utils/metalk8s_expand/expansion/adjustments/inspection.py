"""Render MetalK8s's ``deploy_node`` SLS to decide which of its disruptions a run can avoid.

The possible adjustments are to skip the state that kills the controller managers, to postpone the
restart of CoreDNS, and to add the etcd member as a learner first.

A run is one execution of the ``expand`` command, which adds nodes to the cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.clients.salt import saltenv
from metalk8s_expand.clients.salt.sls_renderer import SlsRenderer, open_renderer
from metalk8s_expand.cluster.access import list_members
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import PILLAR, Settings
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import DeployError, UnreachableError
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.members import Member, find_by_peer_url
from metalk8s_expand.expansion.adjustments import coredns, rules
from metalk8s_expand.expansion.adjustments.rules import Adjustments, EtcdJoin
from metalk8s_expand.expansion.minion_checks import list_metalk8s_deployments
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.spec import NodeSpec

log = logging.getLogger(__name__)

# The reasons why a disruption cannot be avoided.
SETTING_IS_OFF = f"{PILLAR}:adjust_deployment is false"
MAY_NOT_RESTART_DNS = f"the role of {PILLAR}:kubeconfig may not patch the Deployment coredns"
UNRECOGNIZED_STATES = "its states do not match any MetalK8s version that this release knows"


@dataclass(frozen=True)
class Inspection:
    """Which disruptions of MetalK8s's deployment can be avoided, according to its rendered SLS.

    The result holds for all nodes that have the same version and roles.
    """

    # The IDs of the states that can be skipped.
    skipped: tuple[str, ...] = ()
    # The IDs of the states whose work can be done once, at the end of the run.
    deferred: tuple[str, ...] = ()
    # Whether the deployment works if the node's etcd member already exists as a learner.
    accepts_learner: bool = False
    # Whether the deployment may still kill the controller managers, despite the adjustments.
    kills_controller_manager: bool = False
    # Whether the deployment still restarts CoreDNS, despite the adjustments.
    restarts_dns: bool = False
    # Why the remaining disruptions cannot be avoided.
    reason: str = UNRECOGNIZED_STATES
    # Whether a fault on the master prevented rendering the SLS, so that a retry may succeed.
    has_failed: bool = False


def add_adjustments(cluster: ClusterContext, settings: Settings, plan: Plan) -> Plan:
    """Return the plan, with how to make MetalK8s's deployment of each node less disruptive.

    Each node's plan gets the states to skip or postpone, and how the node joins etcd. Disruptions
    that cannot be avoided become warnings. A node that needs a new etcd member is rejected if a
    fault on the master prevents rendering its SLS.
    """
    nodes = [node_plan.node for node_plan in list_metalk8s_deployments(cluster, plan)]
    if not nodes:
        return plan
    inspections = _inspect_nodes(cluster, settings, nodes)
    members = list_members(cluster.access()) if any(node.is_etcd for node in nodes) else None
    voters = quorum.list_voters(members or ())

    adjustments = {}
    blockers = {}
    for node in nodes:
        inspection = inspections[node.name]
        etcd_join = _choose_etcd_join(node, inspection, voters)
        if etcd_join and inspection.has_failed:
            # A transient fault on the master must not make a node join etcd directly as a voter,
            # when it could have joined as a learner.
            blockers[node.name] = (
                f"cannot tell whether {node.name} can join etcd as a learner: {inspection.reason}."
                " Try again, or let MetalK8s add a voter: set"
                f" {PILLAR}:adjust_deployment to false"
            )
        else:
            adjustments[node.name] = Adjustments(inspection.skipped, inspection.deferred, etcd_join)

    node_plans = tuple(
        replace(node_plan, adjustments=adjustments.get(node_plan.name, Adjustments()))
        for node_plan in plan.nodes
    )
    warnings = _build_warnings(inspections, adjustments, len(voters))
    plan = replace(plan, nodes=node_plans, warnings=(*plan.warnings, *warnings))
    return plan.reject_nodes(blockers)


def _choose_etcd_join(
    node: NodeSpec, inspection: Inspection, voters: Sequence[Member]
) -> EtcdJoin | None:
    """Return how the node joins etcd, or None if it needs no new member."""
    if not node.is_etcd or find_by_peer_url(voters, etcd_members.format_peer_url(node.address)):
        return None
    return EtcdJoin.LEARNER if inspection.accepts_learner else EtcdJoin.VOTER


def _inspect_nodes(
    cluster: ClusterContext, settings: Settings, nodes: Sequence[NodeSpec]
) -> dict[str, Inspection]:
    """Return which disruptions of MetalK8s's deployment can be avoided, by node name.

    The SLS is only inspected once for all nodes that have the same version and roles.
    """
    if not settings.adjust_deployment:
        log.debug("not adjusting the deployment: %s", SETTING_IS_OFF)
        return {
            node.name: Inspection(
                kills_controller_manager=True,
                restarts_dns=roles.INFRA in node.roles,
                reason=SETTING_IS_OFF,
            )
            for node in nodes
        }
    samples = {(node.version, node.roles): node for node in nodes}
    inspections = {}
    for key, sample in samples.items():
        inspections[key] = _inspect_node(cluster, sample)
        log.debug("deployment for version and roles %s: %r", key, inspections[key])
    return {node.name: inspections[node.version, node.roles] for node in nodes}


def _inspect_node(cluster: ClusterContext, node: NodeSpec) -> Inspection:
    """Render MetalK8s's deployment for this node, and return which disruptions can be avoided.

    If the SLS cannot be read or rendered, the result allows no changes to it and says why.
    """
    environment = saltenv.format_saltenv(node.version)
    pillar = {
        "orchestrate": {"node_name": node.name},
        # MetalK8s's external pillar only lists registered Nodes, and this one may be new.
        "metalk8s": {"nodes": {node.name: {"version": node.version, "roles": list(node.roles)}}},
    }
    try:
        source = cluster.files.read_sls(saltenv.ORCHESTRATION, environment)
        if not any(keyword in source for keyword in rules.KEYWORDS):
            return Inspection()
        with open_renderer(cluster.opts, environment, pillar) as renderer:
            inspection = _inspect_states(renderer, node)
    except (DeployError, UnreachableError) as error:
        log.info("cannot inspect the deployment of %s: %s", node.name, error.message)
        return Inspection(
            kills_controller_manager=True,
            reason=error.message,
            has_failed=isinstance(error, UnreachableError),
        )
    if inspection.deferred and not coredns.may_restart(cluster.kube):
        return replace(inspection, deferred=(), restarts_dns=True, reason=MAY_NOT_RESTART_DNS)
    return inspection


def _inspect_states(renderer: SlsRenderer, node: NodeSpec) -> Inspection:
    # The SLS renders differently if the minion is already up, for example after an interrupted run.
    # An adjustment has to be safe in both cases.
    variants = [
        renderer.render(saltenv.ORCHESTRATION, {"manage.up": running_minions})
        for running_minions in ([], [node.name])
    ]
    skips_kill = all(rules.can_skip_controller_manager_kill(states) for states in variants)
    defers_dns = all(rules.can_defer_dns_restart(states) for states in variants)
    accepts_learner = False
    if node.is_etcd and all(rules.REGISTER_ETCD_STATE in states for states in variants):
        mine = {"mine.get": {node.name: node.address}}
        registration = renderer.render(rules.REGISTER_ETCD_SLS, mine)
        peer_url = etcd_members.format_peer_url(node.address)
        accepts_learner = all(
            rules.accepts_learner(states, registration, peer_url) for states in variants
        )
    has_kill = any(rules.mentions_controller_manager(states) for states in variants)
    has_dns_restart = any(rules.RESTART_COREDNS_STATE in states for states in variants)
    return Inspection(
        skipped=(rules.KILL_CONTROLLER_MANAGER_STATE,) if skips_kill else (),
        deferred=(rules.RESTART_COREDNS_STATE,) if defers_dns else (),
        accepts_learner=accepts_learner,
        kills_controller_manager=has_kill and not skips_kill,
        restarts_dns=has_dns_restart and not defers_dns,
    )


def _build_warnings(
    inspections: Mapping[str, Inspection], adjustments: Mapping[str, Adjustments], voter_count: int
) -> list[str]:
    """Return a warning for each disruption by MetalK8s's deployment that cannot be avoided.

    The possible disruptions are adding an etcd voter before it runs, killing the controller
    managers, and restarting CoreDNS. Each warning names the nodes whose deployment causes it. Both
    mappings are keyed by node name, and ``voter_count`` is the current number of etcd voters.
    """
    voter_risk = "etcd tolerates one failure less until each member has started"
    if voter_count == 1:
        voter_risk = (
            "the API is down from then until the second member has copied the database, and stays"
            " down if that member fails to start"
        )
    warnings = []

    def warn(names: list[str], disruption: str) -> None:
        if names:
            warnings.append(
                f"MetalK8s's deployment of {format_first_names(names)} {disruption}. This is not"
                f" avoided because {inspections[names[0]].reason}"
            )

    warn(
        [name for name in adjustments if adjustments[name].etcd_join == EtcdJoin.VOTER],
        f"adds the etcd member as a voter before it runs: {voter_risk}",
    )
    warn(
        [name for name in adjustments if inspections[name].kills_controller_manager],
        "may end by killing every kube-controller-manager, which then restarts ever more slowly",
    )
    warn(
        [name for name in adjustments if inspections[name].restarts_dns],
        "restarts CoreDNS for each node",
    )
    return warnings
