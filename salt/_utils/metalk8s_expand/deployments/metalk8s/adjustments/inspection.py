"""Render MetalK8s's ``deploy_node`` SLS to decide which of its disruptions a run can avoid.

Only the states in ``known_states`` are adjusted. Any other state that mentions the subject of an
adjustment may cause that disruption, and the plan warns about it.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.config.settings import PILLAR, Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.deployment import AdjustmentPlan
from metalk8s_expand.deployments.interface.traits import Adjustments, EtcdJoin, PreparationStates
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.deployments.metalk8s.adjustments import host_states, known_states
from metalk8s_expand.deployments.metalk8s.adjustments.images import ClusterImages
from metalk8s_expand.deployments.metalk8s.adjustments.known_states import REGISTER, find_unknown
from metalk8s_expand.deployments.metalk8s.adjustments.state_calls import States, list_declarations
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.messages import Command, Hint, Notice, to_notice
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.sls_renderer import SlsRenderer, open_renderer
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

# The reasons why a disruption cannot be avoided.
SETTING_IS_OFF = f"{PILLAR}:adjust_deployment is false"
MAY_NOT_RESTART_DNS = f"the role of {PILLAR}:kubeconfig may not patch the Deployment coredns"
UNRECOGNIZED_STATES = "its states do not match any MetalK8s version that this release knows"

SAMPLE_NAME = known_states.SAMPLE_NAME

# How an unknown state mentions the subject of each adjustment.
_CONTROLLER_MANAGER = r"controller.?manager|kube-controller\b"
_DNS = r"coredns|kube-dns"
_UNCORDON = r"uncordon|unschedulable"
_ETCD = r"metalk8s_etcd\.|etcdctl"
# An orchestration whose source has not been read may do anything.
_ORCHESTRATION = r"state\.orch"
# These arguments mention a subject without acting on it. A pillar also has secrets.
_UNRELATED_ARGUMENTS = ("pillar", "require", "watch", "prereq", "onchanges", "onfail", "listen")
# So do comments, and the cluster's domain in the script of the network monitor.
_UNRELATED_SOURCE = re.compile(r"^ *#.*|import coredns\b|coredns\.cluster_domain", re.MULTILINE)


@dataclass(frozen=True)
class Inspection:
    """Which disruptions of MetalK8s's deployment can be avoided, according to its rendered SLS.

    The result holds for all nodes that have the same version and roles.
    """

    # These are as in ``Adjustments``.
    skipped: tuple[str, ...] = ()
    deferred: tuple[str, ...] = ()
    skipped_uncordon: tuple[str, ...] = ()
    registration: tuple[str, ...] = ()
    over_ssh: tuple[str, ...] = ()
    mine_updates: tuple[str, ...] = ()
    preparation: PreparationStates | None = None
    # The IDs of the states that would give up on a slow job too early. In these and in
    # ``registration``, ``SAMPLE_NAME`` stands for the node's name.
    short_timeouts: tuple[str, ...] = ()
    # Whether the deployment works if the node's etcd member already exists as a learner.
    accepts_learner: bool = False
    # What the deployment may still do, despite the adjustments.
    kills_controller_manager: bool = False
    restarts_dns: bool = False
    uncordons: bool = False
    # Why the remaining disruptions cannot be avoided.
    reason: str = UNRECOGNIZED_STATES
    # Whether a fault on the master prevented rendering the SLS, so that a retry may succeed.
    has_failed: bool = False


def plan_adjustments(
    cluster: ClusterContext,
    settings: Settings,
    nodes: Sequence[NodeSpec],
    members: Sequence[Member],
) -> AdjustmentPlan:
    """Decide which states to skip or postpone for each node, and how it joins etcd.

    Unless the operator has turned the adjustments off, a member joins as a voter only if its SLS
    has been rendered, and the quorum would survive its failure to start.
    """
    inspections = _inspect_nodes(cluster, settings, nodes)
    voters = quorum.list_voters(members)

    cluster_images = ClusterImages(cluster.kube)

    adjustments = {}
    blockers = {}
    for node in nodes:
        inspection = inspections[node.name]
        etcd_join = _choose_etcd_join(node, inspection, voters)
        is_unsafe = inspection.has_failed or (len(voters) == 1 and settings.adjust_deployment)
        if etcd_join == EtcdJoin.VOTER and is_unsafe:
            message = (
                f"cannot tell whether {node.name} can join etcd as a learner: {inspection.reason}."
                " Correct that, or let MetalK8s add a voter, which can cost etcd its quorum if it"
                f" does not start: set {PILLAR}:adjust_deployment to false"
            )
            blockers[node.name] = Notice("inspection-failed", message, node.name)
        else:
            preparation = inspection.preparation
            if preparation:
                preparation = replace(preparation, images=cluster_images.select(node.roles))
            short_timeouts = _insert_name(inspection.short_timeouts, node)
            adjustments[node.name] = Adjustments(
                skipped=inspection.skipped,
                deferred=inspection.deferred,
                skipped_uncordon=inspection.skipped_uncordon,
                etcd_join=etcd_join,
                registration=_insert_name(inspection.registration, node),
                timeouts=dict.fromkeys(short_timeouts, host_states.JOB_TIMEOUT_S),
                over_ssh=inspection.over_ssh,
                mine_updates=inspection.mine_updates,
                preparation=preparation,
                inspection_error=inspection.reason if inspection.has_failed else "",
            )

    warnings = _build_warnings(inspections, adjustments, len(voters))
    return AdjustmentPlan(adjustments, blockers, warnings)


def _insert_name(state_ids: Sequence[str], node: NodeSpec) -> tuple[str, ...]:
    return tuple(state_id.replace(SAMPLE_NAME, node.name) for state_id in state_ids)


def _choose_etcd_join(
    node: NodeSpec, inspection: Inspection, voters: Sequence[Member]
) -> EtcdJoin | None:
    """Return how the node joins etcd, or None if it needs no new member."""
    if not node.is_etcd or find_by_peer_url(voters, format_peer_url(node.address)):
        return None
    return EtcdJoin.LEARNER if inspection.accepts_learner else EtcdJoin.VOTER


def _inspect_nodes(
    cluster: ClusterContext, settings: Settings, nodes: Sequence[NodeSpec]
) -> dict[str, Inspection]:
    """Return which disruptions of MetalK8s's deployment can be avoided, by node name.

    The SLS is only inspected once for all nodes that have the same version and roles.
    """
    samples_by_version: dict[str, dict[tuple[str, ...], NodeSpec]] = {}
    for node in nodes:
        samples_by_version.setdefault(node.version, {})[node.roles] = node
    inspections = {}
    for version, samples in samples_by_version.items():
        results = _inspect_saltenv(cluster, settings, list(samples.values()))
        for node_roles, inspection in zip(samples, results, strict=True):
            log.debug("deployment of %s for the roles %s: %r", version, node_roles, inspection)
            inspections[version, node_roles] = inspection
            if inspection.deferred and not coredns.may_restart(cluster.kube):
                inspections[version, node_roles] = replace(
                    inspection, deferred=(), restarts_dns=True, reason=MAY_NOT_RESTART_DNS
                )
    return {node.name: inspections[node.version, node.roles] for node in nodes}


def inspect_deployment(cluster: ClusterContext, settings: Settings, node: NodeSpec) -> Inspection:
    """Render MetalK8s's deployment for this node, and return which disruptions can be avoided."""
    return _inspect_nodes(cluster, settings, [node])[node.name]


def _inspect_saltenv(
    cluster: ClusterContext, settings: Settings, samples: Sequence[NodeSpec]
) -> list[Inspection]:
    if not settings.adjust_deployment:
        return [_leave_unadjusted(node, SETTING_IS_OFF) for node in samples]
    environment = saltenv.format_saltenv(samples[0].version)
    try:
        source = cluster.files.read_sls(saltenv.ORCHESTRATION, environment)
        # Rendering takes seconds, so skip an SLS that cannot have anything to adjust.
        if not _mentions(source, "include|import|etcd", _CONTROLLER_MANAGER, _DNS, _UNCORDON):
            return [Inspection() for _ in samples]
        inspections = []
        with open_renderer(cluster.opts, environment, _build_pillar(samples[0])) as renderer:
            for node in samples:
                if node is not samples[0]:
                    renderer.update_pillar(_build_pillar(node))
                inspections.append(_inspect_roles(cluster.files, renderer, node))
    except UnreachableError as error:
        log.info("cannot inspect the deployment in %s: %s", environment, error.message)
        return [_leave_unadjusted(node, error.message, has_failed=True) for node in samples]
    return inspections


def _build_pillar(node: NodeSpec) -> dict[str, object]:
    return {
        "orchestrate": {"node_name": SAMPLE_NAME},
        # MetalK8s's external pillar only lists registered Nodes.
        "metalk8s": {"nodes": {SAMPLE_NAME: {"version": node.version, "roles": list(node.roles)}}},
    }


def _leave_unadjusted(node: NodeSpec, reason: str, has_failed: bool = False) -> Inspection:
    return Inspection(
        kills_controller_manager=True,
        restarts_dns=roles.INFRA in node.roles,
        uncordons=True,
        reason=reason,
        has_failed=has_failed,
    )


def _inspect_roles(files: FileServer, renderer: SlsRenderer, node: NodeSpec) -> Inspection:
    try:
        # The SLS renders differently if the minion is already up, for example after an interrupted
        # run. An adjustment has to be safe in both cases.
        down, up = (_render(renderer, saltenv.ORCHESTRATION, is_up) for is_up in (False, True))
    except DeployError as error:
        log.info("cannot inspect the deployment of %s: %s", node.name, error.message)
        return _leave_unadjusted(node, error.message)

    unknown = [*find_unknown(down).items(), *find_unknown(up).items()]
    known = {*down, *up}.difference(dict(unknown))
    reason = ""
    if REGISTER in known and (reason := _check_registration(renderer, {**down, **up}[REGISTER])):
        known.remove(REGISTER)
        unknown.append((REGISTER, {**down, **up}[REGISTER]))
    texts = [(key, _describe(files, node.version, key, state)) for key, state in unknown]

    def select(*state_ids: str) -> tuple[str, ...]:
        return tuple(state_id for state_id in state_ids if state_id in known)

    def find_suspects(state_id: str, subject: str) -> list[str]:
        return [key for key, text in texts if key == state_id or _mentions(text, subject)]

    kills = find_suspects(known_states.KILL, _CONTROLLER_MANAGER)
    restarts = find_suspects(known_states.RESTART_DNS, _DNS)
    uncordons = find_suspects(known_states.UNCORDON, _UNCORDON)
    etcd_clients = find_suspects(REGISTER, _ETCD)
    return Inspection(
        skipped=select(known_states.KILL),
        deferred=select(known_states.RESTART_DNS),
        skipped_uncordon=() if uncordons else select(known_states.UNCORDON),
        registration=(*select(REGISTER), *dict.fromkeys(etcd_clients)),
        over_ssh=select(*known_states.OVER_SSH),
        mine_updates=select(known_states.UPDATE_MINE),
        preparation=host_states.find_host_states(down, up) if _can_prepare(files, node) else None,
        short_timeouts=host_states.find_short_timeouts(down),
        accepts_learner=REGISTER in known and not etcd_clients,
        kills_controller_manager=bool(kills),
        restarts_dns=bool(restarts),
        uncordons=bool(uncordons),
        reason=reason
        or _explain(_insert_name([*kills, *restarts, *uncordons, *etcd_clients], node)),
    )


def _render(renderer: SlsRenderer, sls: str, is_minion_up: bool) -> States:
    runner_results = {
        "manage.up": [SAMPLE_NAME] if is_minion_up else [],
        "mine.get": {SAMPLE_NAME: known_states.SAMPLE_ADDRESS},
    }
    return renderer.render(sls, runner_results)


def _check_registration(renderer: SlsRenderer, state: object) -> str:
    """Return why the nested orchestration might not leave a learner alone, or ""."""
    required = [arguments.get("require") or () for _, arguments in list_declarations(state)]
    if not any({"salt": known_states.INSTALL_ETCD} in each for each in required):
        # Its health check would wait for a learner that has not started.
        return _explain([REGISTER])
    try:
        states = _render(renderer, known_states.REGISTRATION_SLS, is_minion_up=True)
    except DeployError as error:
        return error.message
    unknown = min(
        (list(find_unknown(states, each)) for each in known_states.REGISTRATIONS), key=len
    )
    return _explain(unknown) if unknown or known_states.ADD_MEMBER not in states else ""


def _describe(files: FileServer, version: str, state_id: str, state: object) -> str:
    """Return the text of a state, with the source of the orchestrations that it starts.

    Those of add-ons are slow to render, and query the cluster.
    """
    environment = saltenv.format_saltenv(version)
    parts: list[object] = [state_id]
    for function, arguments in list_declarations(state):
        mods = arguments.get("mods") or arguments.get("arg")
        if mods and re.match(_ORCHESTRATION, str(arguments.get("name"))):
            words = re.findall(r"[\w.-]+", str(mods))
            names = [sls for sls in words if files.has_sls(sls, environment)]
            sources = [_UNRELATED_SOURCE.sub("", files.read_sls(sls, environment)) for sls in names]
            parts += sources
            # What it includes has not been read.
            if not ("include:" in str(sources) and "etcd" in str([names, sources])):
                del arguments["name"]
        parts += [
            function,
            *(item for item in arguments.items() if not item[0].startswith(_UNRELATED_ARGUMENTS)),
        ]
    return " ".join(map(str, parts))


def _mentions(text: str, *subjects: str) -> bool:
    return bool(re.search("|".join([*subjects, _ORCHESTRATION]), text, re.IGNORECASE))


def _explain(unknown_states: Sequence[str]) -> str:
    if not unknown_states:
        return UNRECOGNIZED_STATES
    names = [f'"{sanitize(state_id)}"' for state_id in dict.fromkeys(unknown_states)]
    return f"this release cannot tell what these states do: {format_first_names(names)}"


def _can_prepare(files: FileServer, node: NodeSpec) -> bool:
    if files.has_sls(saltenv.PREPARATION, saltenv.format_saltenv(node.version)):
        # Salt would run that instead of the generated SLS.
        return False
    needed = (releases.KUBELET_PACKAGES, releases.SYSTEM_SETTINGS, releases.IMAGE_MACRO)
    return all(sls.exists(files.has_sls, node.version) for sls in needed)


def _build_warnings(
    inspections: Mapping[str, Inspection], adjustments: Mapping[str, Adjustments], voter_count: int
) -> list[Notice]:
    """Return a warning for each disruption by MetalK8s's deployment that cannot be avoided."""
    voter_risk = "etcd tolerates one failure less until each member has started"
    if voter_count == 1:
        voter_risk = (
            "the API is down from then until the second member has copied the database, and stays"
            " down if that member fails to start"
        )
    warnings = []
    disruptions: dict[str, Callable[[str], bool]] = {
        f"adds the etcd member as a voter before it runs: {voter_risk}": (
            lambda name: adjustments[name].etcd_join == EtcdJoin.VOTER
        ),
        "may end by killing every kube-controller-manager, which then restarts ever more slowly": (
            lambda name: inspections[name].kills_controller_manager
        ),
        "may restart CoreDNS for each node": lambda name: inspections[name].restarts_dns,
        "may uncordon each node before it is verified, so that workloads can start there": (
            lambda name: inspections[name].uncordons
        ),
    }
    for disruption, is_caused_by in disruptions.items():
        if names := list(filter(is_caused_by, adjustments)):
            message = (
                f"MetalK8s's deployment of {format_first_names(names)} {disruption}. This is not"
                f" avoided because {inspections[names[0]].reason}"
            )
            warnings.append(to_notice(message))
    early_restarts = [
        name
        for name in adjustments
        if inspections[name].restarts_dns and inspections[name].skipped_uncordon
    ]
    if early_restarts:
        advice = Hint(
            f"that restart cannot move CoreDNS to {format_first_names(early_restarts)}, because a"
            " node is cordoned until it is verified; after the run, on the bootstrap node: ",
            Command("kubectl --namespace kube-system rollout restart deployment coredns"),
        )
        warnings.append(Notice("coredns-restarts-early", advice))
    return warnings
