"""Render MetalK8s's ``deploy_node`` SLS to decide which of its disruptions a run can avoid.

Only the states in ``known_states`` are adjusted. Any other state that mentions the subject of an
adjustment may cause that disruption, and the plan warns about it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.config.settings import PILLAR, Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.deployment import AdjustmentPlan
from metalk8s_expand.deployments.interface.traits import Adjustments, EtcdJoin
from metalk8s_expand.deployments.metalk8s import preparation
from metalk8s_expand.deployments.metalk8s.adjustments import known_states
from metalk8s_expand.deployments.metalk8s.adjustments.known_states import (
    REGISTER,
    SAMPLE_NAME,
    State,
    States,
    find_unknown,
)
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.messages import Command, Hint, Notice, to_notice
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS, format_saltenv
from metalk8s_expand.platform.salt.sls_renderer import SlsRenderer, open_renderer
from metalk8s_expand.platform.sanitize import sanitize


class Adjustment(StrEnum):
    """A change that makes MetalK8s's deployment of a node less disruptive."""

    CONTROLLER_MANAGER = "controller_manager"
    COREDNS = "coredns"
    ETCD_LEARNER = "etcd_learner"
    UNCORDON = "uncordon"


# The state that each adjustment concerns, and how an unknown state would mention its subject.
_SUBJECTS = {
    Adjustment.CONTROLLER_MANAGER: (known_states.KILL, r"controller.?manager|kube-controller\b"),
    Adjustment.COREDNS: (known_states.RESTART_DNS, r"coredns|kube-dns"),
    Adjustment.ETCD_LEARNER: (REGISTER, r"metalk8s_etcd\.|etcdctl"),
    Adjustment.UNCORDON: (known_states.UNCORDON, r"uncordon|unschedulable"),
}
_DISRUPTIONS = {
    Adjustment.ETCD_LEARNER: (
        "adds the etcd member as a voter: until it runs, etcd tolerates one failure less, and a"
        " cluster of one member is down"
    ),
    Adjustment.CONTROLLER_MANAGER: "may end by killing every kube-controller-manager",
    Adjustment.COREDNS: "may restart CoreDNS for each node",
    Adjustment.UNCORDON: "may uncordon each node before it is verified",
}
# An orchestration whose source has not been read may do anything.
_ORCHESTRATE = r"state\.orch"
# These arguments mention a subject without acting on it. A pillar also has secrets.
_UNRELATED_ARGUMENTS = ("pillar", "require", "watch", "prereq", "onchanges", "onfail", "listen")
# So do comments, and the cluster's domain in the script of the network monitor.
_UNRELATED_SOURCE = re.compile(r"^ *#.*|import coredns\b|coredns\.cluster_domain", re.MULTILINE)
_NO_REGISTRATION = "it does not add the etcd member as any known release of MetalK8s does"


@dataclass(frozen=True)
class Inspection:
    """What holds for all nodes that have the same version and roles."""

    # For a node that is named ``SAMPLE_NAME``, whether or not it needs an etcd member.
    adjustments: Adjustments
    # The reason for each disruption that remains.
    unavailable: Mapping[Adjustment, str]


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
    inspections = inspect_nodes(cluster, settings, nodes)
    voters = quorum.list_voters(members)
    needs_learner = len(voters) == 1 and settings.adjust_deployment
    images = preparation.ClusterImages(cluster.kube)
    planned, blockers = {}, {}
    for node in nodes:
        sample = inspections[node.name].adjustments
        obstacle = inspections[node.name].unavailable.get(Adjustment.ETCD_LEARNER)
        etcd_join = None
        if node.is_etcd and not find_by_peer_url(voters, format_peer_url(node.address)):
            etcd_join = EtcdJoin.LEARNER if obstacle is None else EtcdJoin.VOTER
        if etcd_join == EtcdJoin.VOTER and (sample.inspection_error or needs_learner):
            message = (
                f"cannot tell whether {node.name} can join etcd as a learner: {obstacle}. Correct"
                " that, or let MetalK8s add a voter, which can cost etcd its quorum if it does not"
                f" start: set {PILLAR}:adjust_deployment to false"
            )
            blockers[node.name] = Notice("inspection-failed", message, node.name)
            continue
        states = sample.preparation
        planned[node.name] = replace(
            sample,
            etcd_join=etcd_join,
            registration=_insert_name(sample.registration, node),
            timeouts=dict.fromkeys(_insert_name(sample.timeouts, node), known_states.JOB_TIMEOUT_S),
            preparation=replace(states, images=images.select(node.roles)) if states else None,
        )
    return AdjustmentPlan(planned, blockers, list(_warn(inspections, planned)))


def _insert_name(state_ids: Iterable[str], node: NodeSpec) -> tuple[str, ...]:
    return tuple(state_id.replace(SAMPLE_NAME, node.name) for state_id in state_ids)


def _warn(
    inspections: Mapping[str, Inspection], planned: Mapping[str, Adjustments]
) -> Iterator[Notice]:
    for adjustment, disruption in _DISRUPTIONS.items():
        names = [name for name in planned if adjustment in inspections[name].unavailable]
        if adjustment == Adjustment.ETCD_LEARNER:
            names = [name for name in names if planned[name].etcd_join]
        if names:
            yield to_notice(
                f"MetalK8s's deployment of {format_first_names(names)} {disruption}. This is not"
                f" avoided because {inspections[names[0]].unavailable[adjustment]}"
            )
        held = [name for name in names if planned[name].skipped_uncordon]
        if adjustment == Adjustment.COREDNS and held:
            advice = Hint(
                f"that restart cannot move CoreDNS to {format_first_names(held)}, because a node"
                " is cordoned until it is verified; after the run, on the bootstrap node: ",
                Command("kubectl --namespace kube-system rollout restart deployment coredns"),
            )
            yield Notice("coredns-restarts-early", advice)


def inspect_nodes(
    cluster: ClusterContext, settings: Settings, nodes: Sequence[NodeSpec]
) -> dict[str, Inspection]:
    """Render the SLS once for each version and set of roles. Return the results by node name."""
    samples = {(node.version, node.roles): node for node in nodes}.values()
    found = {}
    for version in dict.fromkeys(node.version for node in samples):
        group = [node for node in samples if node.version == version]
        for node, each in zip(group, _inspect_saltenv(cluster, settings, group), strict=True):
            found[version, node.roles] = _check_dns_permission(cluster, each)
    return {node.name: found[node.version, node.roles] for node in nodes}


def _check_dns_permission(cluster: ClusterContext, inspection: Inspection) -> Inspection:
    if not inspection.adjustments.deferred or coredns.may_restart(cluster.kube):
        return inspection
    reason = f"the role of {PILLAR}:kubeconfig may not patch the Deployment coredns"
    unavailable = {**inspection.unavailable, Adjustment.COREDNS: reason}
    return Inspection(replace(inspection.adjustments, deferred=()), unavailable)


def _inspect_saltenv(
    cluster: ClusterContext, settings: Settings, samples: Sequence[NodeSpec]
) -> list[Inspection]:
    if not settings.adjust_deployment:
        return [_give_up(node, f"{PILLAR}:adjust_deployment is false") for node in samples]
    saltenv = format_saltenv(samples[0].version)
    try:
        # Rendering takes seconds, so skip an SLS that cannot have anything to adjust.
        source = cluster.files.read_sls(DEPLOY_NODE_SLS, saltenv)
        if not _mentions(source, "include|import|etcd", *(each for _, each in _SUBJECTS.values())):
            plain = Inspection(Adjustments(), {Adjustment.ETCD_LEARNER: _NO_REGISTRATION})
            return [plain] * len(samples)
        inspections = []
        with open_renderer(cluster.opts, saltenv, _build_pillar(samples[0])) as renderer:
            for node in samples:
                if node is not samples[0]:
                    renderer.update_pillar(_build_pillar(node))
                inspections.append(_inspect_roles(cluster.files, renderer, node))
    except UnreachableError as error:
        return [_give_up(node, error.message, is_master_at_fault=True) for node in samples]
    return inspections


def _build_pillar(node: NodeSpec) -> dict[str, object]:
    return {
        "orchestrate": {"node_name": SAMPLE_NAME},
        # MetalK8s's external pillar only lists registered Nodes.
        "metalk8s": {"nodes": {SAMPLE_NAME: {"version": node.version, "roles": list(node.roles)}}},
    }


def _give_up(node: NodeSpec, reason: str, is_master_at_fault: bool = False) -> Inspection:
    unavailable = dict.fromkeys(Adjustment, reason)
    if roles.INFRA not in node.roles:
        del unavailable[Adjustment.COREDNS]
    return Inspection(
        Adjustments(inspection_error=reason if is_master_at_fault else ""), unavailable
    )


def _inspect_roles(files: FileServer, renderer: SlsRenderer, node: NodeSpec) -> Inspection:
    try:
        # The SLS renders differently if the minion is already up, for example after an interrupted
        # run. An adjustment has to be safe in both cases.
        down, up = (_render(renderer, DEPLOY_NODE_SLS, is_up) for is_up in (False, True))
    except DeployError as error:
        return _give_up(node, error.message)
    rendered = {**down, **up}
    unknown = [*find_unknown(down).items(), *find_unknown(up).items()]
    obstacle = None if REGISTER in rendered else _NO_REGISTRATION
    matches_row = REGISTER in rendered and REGISTER not in dict(unknown)
    if matches_row and (obstacle := _check_registration(renderer, rendered[REGISTER])):
        unknown.append((REGISTER, rendered[REGISTER]))
    known = set(rendered).difference(dict(unknown))
    texts = [(key, _describe(files, node.version, key, state)) for key, state in unknown]
    suspects = {
        adjustment: [key for key, text in texts if key == state_id or _mentions(text, subject)]
        for adjustment, (state_id, subject) in _SUBJECTS.items()
    }
    unavailable = {key: _explain(_insert_name(ids, node)) for key, ids in suspects.items() if ids}
    if obstacle:
        unavailable[Adjustment.ETCD_LEARNER] = obstacle

    def select(*state_ids: str) -> tuple[str, ...]:
        return tuple(state_id for state_id in state_ids if state_id in known)

    adjustments = Adjustments(
        skipped=select(known_states.KILL),
        deferred=select(known_states.RESTART_DNS),
        skipped_uncordon=() if suspects[Adjustment.UNCORDON] else select(known_states.UNCORDON),
        registration=(*select(REGISTER), *dict.fromkeys(suspects[Adjustment.ETCD_LEARNER])),
        timeouts={key: known_states.JOB_TIMEOUT_S for key in down if _gives_up_early(down[key])},
        over_ssh=select(*known_states.OVER_SSH),
        mine_updates=select(known_states.UPDATE_MINE),
        preparation=preparation.select_states(files, node.version, down, up),
    )
    return Inspection(adjustments, unavailable)


def _render(renderer: SlsRenderer, sls: str, is_minion_up: bool) -> States:
    runner_results = {
        "manage.up": [SAMPLE_NAME] if is_minion_up else [],
        "mine.get": {SAMPLE_NAME: known_states.SAMPLE_ADDRESS},
    }
    return known_states.parse_states(renderer.render(sls, runner_results))


def _gives_up_early(state: State) -> bool:
    return bool(state) and all(
        arguments.get("tgt") == SAMPLE_NAME and known_states.has_short_timeout(function, arguments)
        for function, arguments in state.items()
    )


def _check_registration(renderer: SlsRenderer, state: State) -> str | None:
    """Return why the nested orchestration might not leave a learner alone."""
    installation = {"salt": known_states.INSTALL_ETCD}
    if not any(installation in (arguments.get("require") or ()) for arguments in state.values()):
        # Its health check would wait for a learner that has not started.
        return _explain([REGISTER])
    try:
        states = _render(renderer, known_states.REGISTRATION_SLS, is_minion_up=True)
    except DeployError as error:
        return error.message
    if unknown := min((find_unknown(states, each) for each in known_states.REGISTRATIONS), key=len):
        return _explain(unknown)
    return None if known_states.ADD_MEMBER in states else _NO_REGISTRATION


def _describe(files: FileServer, version: str, state_id: str, state: State) -> str:
    """Return the text of a state, with the source of the orchestrations that it starts.

    Those of add-ons are slow to render, and query the cluster.
    """
    saltenv = format_saltenv(version)
    parts: list[object] = [state_id]
    for function, arguments in state.items():
        relevant = {
            key: arguments[key] for key in arguments if not key.startswith(_UNRELATED_ARGUMENTS)
        }
        mods = arguments.get("mods") or arguments.get("arg")
        if mods and re.match(_ORCHESTRATE, str(arguments.get("name"))):
            names = [
                sls for sls in re.findall(r"[\w.-]+", str(mods)) if files.has_sls(sls, saltenv)
            ]
            sources = [_UNRELATED_SOURCE.sub("", files.read_sls(sls, saltenv)) for sls in names]
            parts += sources
            # What it includes has not been read.
            if not ("include:" in str(sources) and "etcd" in str([names, sources])):
                del relevant["name"]
        parts += [function, relevant]
    return " ".join(map(str, parts))


def _mentions(text: str, *subjects: str) -> bool:
    return bool(re.search("|".join([*subjects, _ORCHESTRATE]), text, re.IGNORECASE))


def _explain(unknown_states: Iterable[str]) -> str:
    names = [f'"{sanitize(state_id)}"' for state_id in dict.fromkeys(unknown_states)]
    return f"this release cannot tell what these states do: {format_first_names(names)}"
