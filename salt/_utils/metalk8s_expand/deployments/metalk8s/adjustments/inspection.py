"""Render MetalK8s's ``deploy_node`` SLS to decide which of its disruptions a run can avoid.

The possible adjustments are to skip the states that kill the controller managers and uncordon the
node, to postpone the restart of CoreDNS, to add the etcd member as a learner first, and to prepare
the host beforehand.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.config.settings import PILLAR, Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.deployment import AdjustmentPlan
from metalk8s_expand.deployments.interface.traits import Adjustments, EtcdJoin, PreparationStates
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.deployments.metalk8s.adjustments import host_states, rules, state_calls
from metalk8s_expand.deployments.metalk8s.adjustments.state_calls import Call, States
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, get_name
from metalk8s_expand.platform.messages import Command, Hint, Problem, to_problem
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.sls_renderer import SlsRenderer, open_renderer
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

# The reasons why a disruption cannot be avoided.
SETTING_IS_OFF = f"{PILLAR}:adjust_deployment is false"
MAY_NOT_RESTART_DNS = f"the role of {PILLAR}:kubeconfig may not patch the Deployment coredns"
UNRECOGNIZED_STATES = "its states do not match any MetalK8s version that this release knows"

# The node name with which the SLS is rendered. State IDs can contain it, and unlike a real name
# such as "master", it can be replaced there without ambiguity.
SAMPLE_NAME = "metalk8s-expand-sample"
# How many levels of nested orchestrations are inspected.
MAX_NESTING = 3

# The container runtime needs this image, so no Pod lists it.
SANDBOX_IMAGE = "pause"
PROXY_POD = "apiserver-proxy"


@dataclass(frozen=True)
class Inspection:
    """Which disruptions of MetalK8s's deployment can be avoided, according to its rendered SLS.

    The result holds for all nodes that have the same version and roles. In state IDs,
    ``SAMPLE_NAME`` stands for the node's name.
    """

    # These are as in ``Adjustments``.
    skipped: tuple[str, ...] = ()
    deferred: tuple[str, ...] = ()
    skipped_uncordon: tuple[str, ...] = ()
    registration: tuple[str, ...] = ()
    over_ssh: tuple[str, ...] = ()
    mine_updates: tuple[str, ...] = ()
    preparation: PreparationStates | None = None
    # The IDs of the states that would give up on a slow job too early.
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
            blockers[node.name] = Problem("inspection-failed", message, node.name)
        else:
            preparation = inspection.preparation
            if preparation:
                preparation = replace(preparation, images=cluster_images.select(node.roles))
            short_timeouts = _insert_name(inspection.short_timeouts, node)
            adjustments[node.name] = Adjustments(
                skipped=_insert_name(inspection.skipped, node),
                deferred=_insert_name(inspection.deferred, node),
                skipped_uncordon=_insert_name(inspection.skipped_uncordon, node),
                etcd_join=etcd_join,
                registration=_insert_name(inspection.registration, node),
                timeouts=dict.fromkeys(short_timeouts, host_states.JOB_TIMEOUT_S),
                over_ssh=_insert_name(inspection.over_ssh, node),
                mine_updates=_insert_name(inspection.mine_updates, node),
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
    if not node.is_etcd or find_by_peer_url(voters, etcd_members.format_peer_url(node.address)):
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
        uses_other_files = any(word in source for word in ("include", "import", "state.orch"))
        if not uses_other_files and not rules.mentions_subject(source):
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


def _inspect_roles(files: FileServer, renderer: SlsRenderer, node: NodeSpec) -> Inspection:
    try:
        return _Inspector(files, renderer, node).inspect()
    except DeployError as error:
        log.info("cannot inspect the deployment of %s: %s", node.name, error.message)
        return _leave_unadjusted(node, error.message)


def _leave_unadjusted(node: NodeSpec, reason: str, has_failed: bool = False) -> Inspection:
    return Inspection(
        kills_controller_manager=True,
        restarts_dns=roles.INFRA in node.roles,
        uncordons=True,
        reason=reason,
        has_failed=has_failed,
    )


class _Inspector:
    """Renders ``deploy_node`` and its relevant nested orchestrations, and applies the rules."""

    def __init__(self, files: FileServer, renderer: SlsRenderer, node: NodeSpec) -> None:
        self._files = files
        self._renderer = renderer
        self._node = node
        self._render_errors: list[str] = []
        # Both variants of the deployment start the same nested orchestrations.
        self._rendered: dict[tuple[str, bool], States] = {}

    def inspect(self) -> Inspection:
        # The SLS renders differently if the minion is already up, for example after an interrupted
        # run. An adjustment has to be safe in both cases.
        variants = [self._render(saltenv.ORCHESTRATION, is_up) for is_up in (False, True)]
        deployment: dict[str, list[Call]] = {}
        for states in variants:
            for state_id, state in states.items():
                deployment.setdefault(state_id, []).extend(self._list_calls(state_id, state))
        # A state that inherits the arguments of a no-op would become one too.
        shared = {key for states in variants for key in state_calls.find_shared_states(states)}
        adjustable = {key: calls for key, calls in deployment.items() if key not in shared}
        skipped = rules.find_states(adjustable, rules.is_controller_manager_kill)
        deferred = rules.find_states(adjustable, rules.is_dns_restart)
        skipped_uncordon = rules.find_states(
            adjustable, partial(rules.is_uncordon, node=SAMPLE_NAME)
        )
        uncordons = rules.find_unknown_states(deployment, rules.UNCORDON_PATTERN, skipped_uncordon)
        kills = rules.find_unknown_states(deployment, rules.CONTROLLER_MANAGER_PATTERN, skipped)
        restarts = rules.find_unknown_states(deployment, rules.DNS_PATTERN, deferred)
        registration = rules.find_registration(deployment)
        peer_url = etcd_members.format_peer_url(self._node.address)
        accepts_learner = rules.accepts_learner(deployment, peer_url)
        unknown_registration = () if accepts_learner else registration
        return Inspection(
            skipped=skipped,
            deferred=deferred,
            skipped_uncordon=() if uncordons else skipped_uncordon,
            accepts_learner=accepts_learner,
            registration=registration,
            short_timeouts=tuple(host_states.find_short_timeouts(variants[0], SAMPLE_NAME)),
            over_ssh=tuple(host_states.find_ssh_states(variants[0], SAMPLE_NAME)),
            mine_updates=tuple(host_states.find_mine_updates(variants[0])),
            preparation=self._find_preparation(*variants),
            kills_controller_manager=bool(kills),
            restarts_dns=bool(restarts),
            uncordons=bool(uncordons),
            reason=self._explain([*kills, *restarts, *uncordons, *unknown_registration]),
        )

    def _find_preparation(self, minion_down: States, minion_up: States) -> PreparationStates | None:
        has_sls = self._files.has_sls
        version = self._node.version
        needed = (releases.KUBELET_PACKAGES, releases.SYSTEM_SETTINGS, releases.IMAGE_MACRO)
        if not all(sls.exists(has_sls, version) for sls in needed):
            return None
        if has_sls(saltenv.PREPARATION, saltenv.format_saltenv(version)):
            # Salt would run that instead of the generated SLS.
            return None
        return host_states.find_host_states(minion_down, minion_up, SAMPLE_NAME)

    def _render(self, sls: str, is_minion_up: bool = True) -> States:
        runner_results = {
            "manage.up": [SAMPLE_NAME] if is_minion_up else [],
            "mine.get": {SAMPLE_NAME: self._node.address},
        }
        key = (sls, is_minion_up)
        if key not in self._rendered:
            self._rendered[key] = self._renderer.render(sls, runner_results)
        return self._rendered[key]

    def _list_calls(self, state_id: str, state: object, depth: int = 0) -> list[Call]:
        """Return a state's calls, with each relevant orchestration replaced by its own calls."""
        calls = []
        for call in state_calls.list_calls(state_id, state):
            nested_states = self._render_nested(state_id, call) if depth < MAX_NESTING else {}
            if not nested_states:
                calls.append(call)
            for nested_id, nested_state in nested_states.items():
                calls += self._list_calls(nested_id, nested_state, depth + 1)
        return calls

    def _render_nested(self, state_id: str, call: Call) -> States:
        """Return the states that a call orchestrates, unless they are irrelevant or unreadable."""
        names = call.list_nested_sls()
        # The orchestrations of add-ons are slow to render, and query the cluster.
        if not any(self._is_relevant(state_id, sls) for sls in names):
            return {}
        try:
            return {key: state for sls in names for key, state in self._render(sls).items()}
        except DeployError as error:
            self._render_errors.append(error.message)
            return {}

    def _is_relevant(self, state_id: str, sls: str) -> bool:
        if rules.mentions_subject(f"{state_id} {sls}"):
            return True
        environment = saltenv.format_saltenv(self._node.version)
        if not self._files.has_sls(sls, environment):
            return False
        source = self._files.read_sls(sls, environment)
        return rules.mentions_subject(source) or "state.orch" in source

    def _explain(self, unknown_states: Sequence[str]) -> str:
        if self._render_errors:
            return self._render_errors[0]
        if not unknown_states:
            return UNRECOGNIZED_STATES
        state_ids = _insert_name(unknown_states, self._node)
        names = [f'"{sanitize(state_id)}"' for state_id in dict.fromkeys(state_ids)]
        return f"this release cannot tell what these states do: {format_first_names(names)}"


def _build_warnings(
    inspections: Mapping[str, Inspection], adjustments: Mapping[str, Adjustments], voter_count: int
) -> list[Problem]:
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
            warnings.append(to_problem(message))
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
        warnings.append(Problem("coredns-restarts-early", advice))
    return warnings


class ClusterImages:
    """The images of kube-system's DaemonSets, of CoreDNS and of the bootstrap node's Pods.

    Only their names are used, such as ``etcd``. The node's saltenv supplies the registry and the
    tag, and images that it does not have are left to the kubelet.
    """

    def __init__(self, kube: Kube) -> None:
        daemon_sets = kube.daemon_sets(SYSTEM_NAMESPACE)
        dns = kube.get(coredns.DEPLOYMENT) or {}
        self._common = {SANDBOX_IMAGE}.union(*map(_list_images, daemon_sets))
        self._dns = _list_images(dns)
        # The bootstrap node has every role, and so every static Pod.
        self._by_static_pod = {
            get_name(pod).removesuffix(f"-{node}"): _list_images(pod)
            for node in map(get_name, kube.nodes(roles.format_label_key(roles.BOOTSTRAP)))
            for pod in kube.list_cached_pods(node)
        }

    def select(self, node_roles: Iterable[str]) -> tuple[str, ...]:
        names = self._common.union(self._by_static_pod.get(PROXY_POD, ()))
        for role in node_roles:
            for pod in health.STATIC_PODS.get(role, ()):
                names.update(self._by_static_pod.get(pod, ()))
            if role == roles.INFRA:
                names |= self._dns
        return tuple(sorted(names))


def _list_images(workload: Mapping[str, Any]) -> set[str]:
    """Return the names of the images of a Pod, or of a controller's Pod template."""
    spec = workload.get("spec") or {}
    spec = (spec.get("template") or {}).get("spec") or spec
    containers = [*(spec.get("initContainers") or ()), *(spec.get("containers") or ())]
    references = [each["image"] for each in containers if each.get("image")]
    return {re.split("[:@]", reference.rpartition("/")[2])[0] for reference in references}
