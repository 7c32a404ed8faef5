"""Inspect MetalK8s's deployment of each node of a plan, and add its adjustments to the plan."""

from __future__ import annotations

import logging
from collections.abc import Sequence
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
from metalk8s_expand.etcd.members import find_by_peer_url
from metalk8s_expand.expansion.adjustments import coredns, rules
from metalk8s_expand.expansion.adjustments.rules import (
    KILL_CONTROLLER_MANAGER,
    REGISTER_ETCD,
    REGISTER_ETCD_SLS,
    RESTART_COREDNS,
    Adjustments,
    can_defer_dns_restart,
    can_skip_kill,
    mentions_controller_manager,
)
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs.steps import StepName

log = logging.getLogger(__name__)


SETTING_IS_OFF = f"{PILLAR}:adjust_deployment is false"
MAY_NOT_RESTART_DNS = f"the role of {PILLAR}:kubeconfig may not patch the Deployment coredns"
UNFAMILIAR = "its states are not those of the MetalK8s versions that this release knows"


@dataclass(frozen=True)
class Inspection:
    """What the deployment allows for nodes of one version with the same roles."""

    skipped: tuple[str, ...] = ()
    deferred: tuple[str, ...] = ()
    accepts_learner: bool = False
    kills_controller_manager: bool = False
    restarts_dns: bool = False
    # Why the disturbances that remain cannot be avoided.
    reason: str = UNFAMILIAR
    # Whether the master failed to look at the deployment, so that it may well be familiar.
    has_failed: bool = False


UNADJUSTED = Inspection(kills_controller_manager=True, reason=SETTING_IS_OFF)


def add_adjustments(cluster: ClusterContext, settings: Settings, plan: Plan) -> Plan:
    """Return the plan with the adjustments of each node, and warnings about what has to stay."""
    nodes = [
        item.node
        for item in plan.nodes
        if item.has(StepName.DEPLOY) and cluster.is_of_metalk8s(item.node.version)
    ]
    if not nodes:
        return plan
    inspections = _inspect_nodes(cluster, settings, nodes)
    members = list_members(cluster.access()) if any(node.is_etcd for node in nodes) else None
    voters = quorum.list_voters(members or ())
    by_name = {}
    for node in nodes:
        inspection = inspections[node.name]
        etcd_join = None
        if node.is_etcd and not find_by_peer_url(
            voters, etcd_members.format_peer_url(node.address)
        ):
            etcd_join = rules.LEARNER if inspection.accepts_learner else rules.VOTER
        by_name[node.name] = Adjustments(inspection.skipped, inspection.deferred, etcd_join)
    # A passing fault of the master must not turn a learner into a voter.
    refusals = {
        name: (
            f"cannot tell whether {name} can join etcd as a learner: {inspection.reason}. Try"
            f" again, or let MetalK8s add a voter: set {PILLAR}:adjust_deployment to false"
        )
        for name, inspection in inspections.items()
        if inspection.has_failed and by_name[name].etcd_join
    }
    for name in refusals:
        del by_name[name], inspections[name]
    items = tuple(
        replace(item, adjustments=by_name.get(item.node.name, Adjustments())) for item in plan.nodes
    )
    warnings = _build_warnings(inspections, by_name, len(voters))
    return replace(plan, nodes=items, warnings=(*plan.warnings, *warnings)).refusing(refusals)


def _inspect_nodes(
    cluster: ClusterContext, settings: Settings, nodes: Sequence[NodeSpec]
) -> dict[str, Inspection]:
    """Return the inspection of each node, by name. One node stands for all with its roles."""
    if not settings.adjust_deployment:
        return {
            node.name: replace(UNADJUSTED, restarts_dns=roles.INFRA in node.roles) for node in nodes
        }
    samples = {(node.version, node.roles): node for node in nodes}
    by_kind = {kind: _inspect_node(cluster, node) for kind, node in samples.items()}
    return {node.name: by_kind[node.version, node.roles] for node in nodes}


def _inspect_node(cluster: ClusterContext, node: NodeSpec) -> Inspection:
    environment = saltenv.format_saltenv(node.version)
    pillar = {
        "orchestrate": {"node_name": node.name},
        # The Node may not be registered yet, and then MetalK8s's external pillar lacks it.
        "metalk8s": {"nodes": {node.name: {"version": node.version, "roles": list(node.roles)}}},
    }
    try:
        source = cluster.files.sls_text(saltenv.ORCHESTRATION, environment)
        if not any(keyword in source for keyword in rules.KEYWORDS):
            return Inspection()
        with open_renderer(cluster.opts, environment, pillar) as renderer:
            inspection = _inspect_states(renderer, node)
    except (DeployError, UnreachableError) as error:
        log.info("cannot inspect the deployment of %s: %s", node.name, error.message)
        has_failed = isinstance(error, UnreachableError)
        return Inspection(
            kills_controller_manager=True, reason=error.message, has_failed=has_failed
        )
    if inspection.deferred and not coredns.may_restart(cluster.kube):
        return replace(inspection, deferred=(), restarts_dns=True, reason=MAY_NOT_RESTART_DNS)
    return inspection


def _inspect_states(renderer: SlsRenderer, node: NodeSpec) -> Inspection:
    # The deployment has other states if the minion is already up, as after an interruption.
    variants = [
        renderer.render(saltenv.ORCHESTRATION, {"manage.up": minions})
        for minions in ([], [node.name])
    ]
    skips_kill = all(map(can_skip_kill, variants))
    defers_dns = all(map(can_defer_dns_restart, variants))
    accepts_learner = False
    if node.is_etcd and all(REGISTER_ETCD in states for states in variants):
        mine = {"mine.get": {node.name: node.address}}
        registration = renderer.render(REGISTER_ETCD_SLS, mine)
        peer_url = etcd_members.format_peer_url(node.address)
        accepts_learner = all(
            rules.accepts_learner(states, registration, peer_url) for states in variants
        )
    has_kill = any(map(mentions_controller_manager, variants))
    has_dns_restart = any(RESTART_COREDNS in states for states in variants)
    return Inspection(
        skipped=(KILL_CONTROLLER_MANAGER,) if skips_kill else (),
        deferred=(RESTART_COREDNS,) if defers_dns else (),
        accepts_learner=accepts_learner,
        kills_controller_manager=has_kill and not skips_kill,
        restarts_dns=has_dns_restart and not defers_dns,
    )


def _build_warnings(
    inspections: dict[str, Inspection], by_name: dict[str, Adjustments], voter_count: int
) -> list[str]:
    """Return a warning for each disturbance that remains, with the nodes that cause it."""
    voter_risk = "etcd tolerates one failure less until each member has started"
    if voter_count == 1:
        voter_risk = (
            "the API is down from then until the second member has copied the database, and stays"
            " down if that member fails to start"
        )
    consequences = {
        f"adds the etcd member as a voter before it runs: {voter_risk}": [
            name for name, each in by_name.items() if each.etcd_join == rules.VOTER
        ],
        "may end by killing every kube-controller-manager, which then restarts ever more slowly": [
            name for name, each in inspections.items() if each.kills_controller_manager
        ],
        "restarts CoreDNS for each node": [
            name for name, each in inspections.items() if each.restarts_dns
        ],
    }
    return [
        f"MetalK8s's deployment of {format_first_names(names)} {consequence}. This is not"
        " avoided because"
        f" {inspections[names[0]].reason}"
        for consequence, names in consequences.items()
        if names
    ]
