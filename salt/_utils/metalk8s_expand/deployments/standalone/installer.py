"""How the standalone deployment adds a node."""

from __future__ import annotations

from metalk8s_expand.deployments.interface.installer import Installer
from metalk8s_expand.deployments.interface.traits import Traits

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
INSTALLER = Installer(TRAITS)
