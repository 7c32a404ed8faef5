"""How MetalK8s's ``deploy_node`` adds a node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.installer import AdjustmentPlan, Installer
from metalk8s_expand.deployments.interface.traits import FailureRule, PreparationStates, Traits
from metalk8s_expand.deployments.metalk8s import (
    dependents,
    follow_up,
    host_check,
    host_profile,
    package_versions,
    preparation,
    proxies,
    salt_leftovers,
)
from metalk8s_expand.deployments.metalk8s.adjustments import inspection, stale_etcd
from metalk8s_expand.deployments.metalk8s.releases import IN_PROGRESS_ANNOTATION, NETWORK_MONITOR
from metalk8s_expand.platform.hints import Command
from metalk8s_expand.platform.kubernetes.metadata import get_annotations
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.salt.minions import PING, Minions
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.schema import FollowUpData

_REPOSITORY_HINT = (
    "check that {host} reaches TCP 8080 on the bootstrap node, and that the repositories Pod is"
    " running; on the bootstrap node"
)
_REPOSITORY_COMMAND = Command(
    "kubectl get pods --namespace=kube-system --selector=app=repositories"
)
# Jinja's error when a state takes the first address of a Service that has none.
_NO_ENDPOINT_PATTERN = "list object has no element 0"
_FAILURE_RULES = (
    FailureRule(
        _NO_ENDPOINT_PATTERN,
        "MetalK8s's states fail like this while the salt-master or the repositories Pod is not"
        " Ready; to see whether their probes keep failing, on the bootstrap node",
        Command("kubectl get events --namespace=kube-system --field-selector=reason=Unhealthy"),
    ),
    FailureRule(
        r"metadata for repo(?:sitory)? ['\"]metalk8s-", _REPOSITORY_HINT, _REPOSITORY_COMMAND
    ),
    FailureRule(
        r"Package (?P<subject>\w[\w.+:~-]*) conflicts with MetalK8s",
        "if nothing on {host} needs this package, run as root there",
        Command("dnf remove {subject}"),
    ),
    FailureRule(
        r"Service (?P<subject>\w[\w.@-]*) conflicts with MetalK8s",
        "run as root on {host}",
        Command("systemctl disable --now {subject}"),
    ),
    FailureRule(
        r"should be listening on .{1,200}? \(PID: (?P<subject>\d+)\)",
        "stop and disable the service that uses this port; to find it, run on {host}",
        Command("systemctl status {subject}"),
    ),
    FailureRule(
        r"has ftype=0",
        "mount a new XFS or ext4 file system at /var/lib/containerd on {host}, and add it to"
        " /etc/fstab",
    ),
    FailureRule(
        r"Invalid networks:service CIDR",
        "add a default route to the network configuration of {host}",
    ),
    FailureRule(
        r"Failed to pull image|ErrImagePull|ImagePullBackOff", _REPOSITORY_HINT, _REPOSITORY_COMMAND
    ),
)
TRAITS = Traits(
    cordons_node=True,
    # That drain always forces: it deletes emptyDir data, and Pods that nothing recreates.
    options={"skip_draining": True},
    progress_annotations=(IN_PROGRESS_ANNOTATION,),
    rewrites_etcd_peers=True,
    uses_salt_ssh=True,
    runs_in_upgrades=True,
    network_monitor=NETWORK_MONITOR,
    waits_for_all_minions=True,
    activities={
        "metalk8s.check_pillar_keys": "waiting for the minion to respond with its pillar",
        "metalk8s_saltutil.accept_minion": "accepting the minion's key",
        "metalk8s_saltutil.wait_minions": "waiting for the minion to respond",
        preparation.INSTALL_STATE_ID: "installing the container runtime and the kubelet",
        "state.high": "pulling the images",
        "ps.pkill": "restarting the controller managers",
    },
    failure_rules=_FAILURE_RULES,
    required_services=tuple(host_profile.PROFILE.endpoint_services.values()),
    no_endpoint_pattern=_NO_ENDPOINT_PATTERN,
    slow_learner_hint=(
        "a copy that takes over four minutes needs a faster link or a smaller database, because"
        " MetalK8s's startup probe restarts it"
    ),
)


class MetalK8sInstaller(Installer):
    """Protects the running cluster from the disruptive states of MetalK8s's deployment."""

    def plan_adjustments(
        self,
        cluster: ClusterContext,
        settings: Settings,
        nodes: Sequence[NodeSpec],
        members: Sequence[Member],
    ) -> AdjustmentPlan:
        # Rendering takes seconds, in which the minions can answer what the plan will ask next.
        minions = cluster.minions()
        minions.prefetch(minions.accepted(), PING)
        proxies.prefetch_states(cluster)
        return inspection.plan_adjustments(cluster, settings, nodes, members)

    def predict_side_effects(
        self, cluster: ClusterContext, nodes: Sequence[NodeSpec], current: Mapping[str, NodeObject]
    ) -> list[Problem]:
        return dependents.warn_about_arrivals(cluster.kube, nodes, current)

    def set_up_preparation(
        self, run: RunContext, node: NodeSpec, states: PreparationStates
    ) -> Mapping[str, object]:
        return preparation.set_up(run, node, states)

    def check_prepared_hosts(
        self, cluster: ClusterContext, nodes: Sequence[NodeSpec]
    ) -> dict[str, str]:
        return preparation.check_hosts(cluster, nodes)

    def check_new_host(
        self, run: RunContext, settings: Settings, node: NodeSpec, states: PreparationStates
    ) -> list[Problem]:
        return host_check.check_new_host(run, settings, node, states.over_ssh)

    def read_kubelet_version(self, cluster: ClusterContext, version: str) -> str | None:
        return package_versions.read_kubelet_version(cluster, version)

    def explain_unfinished(self, node_obj: NodeObject) -> str | None:
        version = get_annotations(node_obj).get(IN_PROGRESS_ANNOTATION)
        if not version:
            return None
        return f"MetalK8s's deployment of version {sanitize(version)} has begun and not ended"

    def clear_salt_leftovers(self, run: RunContext, settings: Settings, node: NodeSpec) -> None:
        salt_leftovers.clear(run, settings, node)

    def clear_stale_etcd(
        self, run: RunContext, settings: Settings, node: NodeSpec, leftovers: Sequence[str] | None
    ) -> None:
        stale_etcd.clear_stale_etcd(run, settings, node, leftovers)

    def read_chosen_address(self, minions: Minions, name: str) -> str | None:
        # The deployment sets this grain well before it installs etcd.
        for _, grains in minions.grains([name]):
            address = as_mapping(grains.get("metalk8s")).get("control_plane_ip")
            if isinstance(address, str):
                return address
        return None

    def find_follow_up(
        self, cluster: ClusterContext, nodes_by_role: Mapping[str, Sequence[NodeSpec]]
    ) -> list[FollowUpData]:
        return follow_up.find_follow_up(cluster, nodes_by_role)


INSTALLER = MetalK8sInstaller(TRAITS)
