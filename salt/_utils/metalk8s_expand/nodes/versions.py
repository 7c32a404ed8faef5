"""Keep an expansion out of the way of MetalK8s's upgrades.

The version label selects the saltenv from which every later state run configures the node. Only an
upgrade may change it on a deployed node, because only an upgrade installs that version in the right
order.
"""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.clients.kubernetes.metadata import get_labels
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.nodes import health, manifest
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.sanitize import sanitize

# Newer versions of MetalK8s record here the last version whose deployment has completed.
APPLIED = "metalk8s.scality.com/version-applied"


def format_upgrade_command(version: str) -> str:
    """Return the script on the bootstrap node that starts or resumes an upgrade."""
    return f"/srv/scality/metalk8s-{version}/upgrade.sh"


def explain_relabeling(node: NodeSpec, node_obj: NodeObject) -> str | None:
    """Return why this Node is refused if its declaration would change its version label.

    A label that is missing, or that belongs to a Node without a kubelet, may be set.
    """
    label = get_labels(node_obj).get(manifest.VERSION_LABEL)
    if not label or label == node.version or not health.is_deployed(node_obj):
        return None
    return (
        f"{node.name} is deployed with version {sanitize(label)}, but is expected to have"
        f" {node.version}, and only an upgrade changes the version of a node. If an upgrade to"
        f" {node.version} was interrupted, resume it on the bootstrap node:"
        f" {format_upgrade_command(node.version)}. Otherwise correct the version in the"
        " declaration, or"
        f" the label {manifest.VERSION_LABEL} if it was edited"
    )


def explain_interrupted_upgrade(
    node: NodeSpec, node_obj: NodeObject, control_plane: Iterable[NodeObject]
) -> str | None:
    """Return why this deployed Node is refused if an upgrade stopped at it.

    Such a Node already has the new label, and looks like one whose first deployment is unfinished.
    What differs is the version that it ran before. Older versions of MetalK8s do not record it, so
    the kubelet's version is compared with those of the ``control_plane`` Nodes.
    """
    annotations = (node_obj.get("metadata") or {}).get("annotations") or {}
    target = annotations.get(manifest.IN_PROGRESS_ANNOTATION) or node.version
    if applied := annotations.get(APPLIED):
        is_upgrade = applied != target
    else:
        kubelets = {_kubelet_version(item) for item in control_plane if health.is_deployed(item)}
        is_upgrade = bool(kubelets - {_kubelet_version(node_obj)})
    if not is_upgrade:
        return None
    return (
        f"MetalK8s's upgrade to {sanitize(target)} stopped at {node.name}. Resume it on the"
        f" bootstrap node: {format_upgrade_command(sanitize(target))}"
    )


def _kubelet_version(node_obj: NodeObject) -> str:
    return str(node_obj["status"]["nodeInfo"]["kubeletVersion"])
