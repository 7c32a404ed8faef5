"""How the standalone deployment adds a node."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes import role_files, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.installer import Installer
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.runs.context import RunContext

# The state IDs are those of ``orchestrate/*_node.sls``: change both or neither.
JOIN_STATE_ID = "Join {node} to the cluster"
STATE_ACTIVITIES = {
    "Prepare {node}": "installing the container runtime, images and certificates",
    JOIN_STATE_ID: "starting the kubelet and waiting for the node to join",
}
TRAITS = Traits(
    can_prepare=True,
    manages_etcd_member=True,
    join_state=JOIN_STATE_ID,
    proxy_state="Let every API proxy know {node}",
    activities=STATE_ACTIVITIES,
)


class StandaloneInstaller(Installer):
    """Its states manage the etcd member themselves, so only a rollback needs help."""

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
