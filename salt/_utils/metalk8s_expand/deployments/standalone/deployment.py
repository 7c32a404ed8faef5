"""The deployment by this project's states, and how it adds a node."""

from __future__ import annotations

from collections.abc import Container, Sequence
from functools import partial

from metalk8s_expand.cluster.certificates.expiry import Renewal
from metalk8s_expand.cluster.config.settings import (
    INVALID_ARGUMENTS_MESSAGE,
    PILLAR,
    Settings,
    build_pillar_error,
    raise_problems,
)
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import role_files, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide.stale_proxies import record_update
from metalk8s_expand.deployments.detection import RENEWAL
from metalk8s_expand.deployments.interface.deployment import (
    AdjustmentPlan,
    Deployment,
    Installer,
    PillarReader,
    ProxyScope,
)
from metalk8s_expand.deployments.interface.host_profile import HostRequirements
from metalk8s_expand.deployments.interface.traits import Adjustments, PreparationStates, Traits
from metalk8s_expand.deployments.standalone import proxies
from metalk8s_expand.deployments.standalone.host_profile import PROFILE
from metalk8s_expand.platform.errors import InvalidField, raise_if_error
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import Command
from metalk8s_expand.platform.parsing.schema import get_nested_string
from metalk8s_expand.platform.salt.saltenv import PREPARE_NODE_SLS, format_saltenv
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import Operation

# The state IDs are those of ``orchestrate/*_node.sls``: change both or neither.
PREPARE_STATE_ID = "Prepare {node}"
JOIN_STATE_ID = "Join {node} to the cluster"
STATE_ACTIVITIES = {
    PREPARE_STATE_ID: "installing the container runtime and images",
    JOIN_STATE_ID: "starting the kubelet and waiting for the node to join",
}
TRAITS = Traits(
    manages_etcd_member=True,
    join_state=JOIN_STATE_ID,
    proxy_state="Let every API proxy know {node}",
    verify_state="Verify {node}",
    uncordon_state="Uncordon {node}",
    activities=STATE_ACTIVITIES,
)

# Every node imports this image, unless the master's pillar names another.
BUSYBOX = "docker.io/library/busybox:1.37"

_ROLES_MESSAGE = "has master without etcd, which the standalone deployment does not support"
_ROLES_HINT = "add the role etcd: its API server uses the etcd member on its own node"


class StandaloneInstaller(Installer):
    """Its states manage the etcd member themselves, so only a rollback needs help."""

    def plan_adjustments(
        self,
        cluster: ClusterContext,
        settings: Settings,
        nodes: Sequence[NodeSpec],
        members: Sequence[Member],
    ) -> AdjustmentPlan:
        adjustments = {
            node.name: Adjustments(
                preparation=PreparationStates(repeated=(PREPARE_STATE_ID.format(node=node.name),)),
            )
            for node in nodes
            if cluster.files.has_sls(PREPARE_NODE_SLS, format_saltenv(node.version))
        }
        return AdjustmentPlan(adjustments)

    def clear_stale_etcd(
        self, run: RunContext, settings: Settings, node: NodeSpec, leftovers: Sequence[str] | None
    ) -> None:
        minions = run.cluster.minions()
        run.lock.check()
        with run.keep_alive():
            role_files.remove_static_pods(minions, node.name, [roles.ETCD])
            role_files.wait_for_etcd_to_stop(run.cluster.kube, node.name, run.clock)
            role_files.move_etcd_data_aside(minions, node.name, run.clock.now())


INSTALLER = StandaloneInstaller(TRAITS)


class Standalone(Deployment):
    """The states that this project ships. They are the same for every version."""

    host_profile = PROFILE
    installer = INSTALLER

    def ensure_supported(self, cluster: ClusterContext, settings: Settings) -> None:
        ensure_roles_supported(cluster, settings)

    def read_host_requirements(
        self, cluster: ClusterContext, version: str, read_pillar: PillarReader
    ) -> HostRequirements:
        return HostRequirements()

    def monitors_pod_network(self, cluster: ClusterContext, version: str) -> bool:
        return False

    def select_test_image(
        self, cluster: ClusterContext, version: str, node: str, read_pillar: PillarReader
    ) -> str:
        image = get_nested_string(read_pillar(), "metalk8s", "cluster", "images", "busybox")
        return image or BUSYBOX

    def describe_renewal(self, cluster: ClusterContext, version: str) -> Renewal:
        command = Command(f"salt-run state.orchestrate {RENEWAL} saltenv={format_saltenv(version)}")
        return Renewal(lambda node, path: command)

    def find_pending_proxies(
        self, cluster: ClusterContext, only: Container[str] | None
    ) -> list[str]:
        return proxies.select_reachable(cluster, proxies.list_stale(cluster))

    def update_proxies(self, operation: Operation, scope: ProxyScope) -> None:
        if scope.stopping:
            # These proxies list every declared master, even one that stops.
            return
        cluster = operation.run.cluster
        nodes = [obj for obj in proxies.list_stale(cluster) if get_name(obj) in scope.planned]
        if not nodes:
            return
        operation.run.progress("", "proxies", "updating the API proxies")
        names = {get_name(node_obj) for node_obj in nodes}
        down = names.difference(proxies.select_reachable(cluster, nodes))
        before_batch = partial(operation.run.ensure_can_continue, "updating more API proxies")
        result = proxies.update(cluster, nodes, down, before_batch)
        returns = {name: value for name, value in result.job_returns.items() if name not in down}
        record_update(operation, result.updated, set(result.stale), down - scope.required, returns)


def ensure_roles_supported(cluster: ClusterContext, declared: Settings) -> None:
    """Raise SettingsError if the standalone deployment would deploy a master without etcd."""
    problems = {}
    for node in declared.nodes.values():
        if not node.is_master or node.is_etcd or not detection.is_standalone(cluster, node.version):
            continue
        if node.arguments and not node.profile:
            problem = InvalidField(
                f"add_node:{node.name}:roles", list(node.roles), _ROLES_MESSAGE, _ROLES_HINT
            )
            raise_problems(INVALID_ARGUMENTS_MESSAGE, [problem], node.name, code="invalid-argument")
        entry = f"profiles:{node.profile}" if node.profile else f"nodes:{node.name}"
        problems[entry] = InvalidField(
            f"{PILLAR}:{entry}:roles", list(node.roles), _ROLES_MESSAGE, _ROLES_HINT
        )
    raise_if_error(build_pillar_error(list(problems.values())))
