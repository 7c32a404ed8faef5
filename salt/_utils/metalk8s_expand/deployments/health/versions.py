"""Keep the deployment of nodes from interfering with a MetalK8s upgrade.

A Node's version label selects the saltenv from which every later state run configures the node.
Only an upgrade may change it on a deployed node, because only an upgrade installs that version in
the right order.
"""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.cluster.nodes import cordon, health, manifest
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.kubernetes.metadata import get_annotations, get_labels
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.sanitize import sanitize


def format_upgrade_command(version: str) -> Command:
    """Return the command that starts or resumes a MetalK8s upgrade on the bootstrap node."""
    return Command(releases.UPGRADE_SCRIPT.format(version=version))


def explain_relabeling(node: NodeSpec, node_obj: NodeObject) -> Problem | None:
    """Return an error message if ``node.version`` differs from a deployed Node's version label.

    Return None if the label is missing or already matches, or if the Node is not deployed yet.
    """
    label = get_labels(node_obj).get(manifest.VERSION_LABEL)
    if not label or label == node.version or not health.is_deployed(node_obj):
        return None
    return to_problem(
        Hint(
            f"{node.name} is deployed with version {sanitize(label)}, but is expected to have"
            f" {node.version}, and only an upgrade changes the version of a node. If an"
            f" upgrade to {node.version} was interrupted, resume it on the bootstrap node: ",
            format_upgrade_command(node.version),
            ". Otherwise correct the version in the declaration, or the label"
            f" {manifest.VERSION_LABEL} if it was edited",
        )
    )


def explain_interrupted_upgrade(
    node: NodeSpec, node_obj: NodeObject, control_plane: Iterable[NodeObject]
) -> Problem | None:
    """Return a message if a MetalK8s upgrade was interrupted at this deployed Node, or else None.

    Such a Node already has the new version label, so it resembles a Node whose first deployment is
    unfinished. The difference is that it ran another version before, which newer MetalK8s releases
    record in an annotation. Without that annotation, an upgrade is assumed if the Node's kubelet
    version differs from that of any deployed ``control_plane`` Node.
    """
    annotations = get_annotations(node_obj)
    target = annotations.get(releases.IN_PROGRESS_ANNOTATION) or node.version
    if applied := annotations.get(releases.APPLIED_VERSION_ANNOTATION):
        is_upgrade = applied != target
    elif cordon.is_cordoned_by_us(node_obj) and not cordon.has_claimed_cordon(node_obj):
        # It has never been in service, so its first deployment installed that kubelet.
        is_upgrade = False
    else:
        control_plane_versions = {
            _get_kubelet_version(other) for other in control_plane if health.is_deployed(other)
        }
        node_version = _get_kubelet_version(node_obj)
        is_upgrade = any(version != node_version for version in control_plane_versions)
    if not is_upgrade:
        return None
    return to_problem(
        Hint(
            f"MetalK8s's upgrade to {sanitize(target)} stopped at {node.name}. Resume it on"
            " the bootstrap node: ",
            format_upgrade_command(sanitize(target)),
        )
    )


def _get_kubelet_version(node_obj: NodeObject) -> str:
    return str(node_obj["status"]["nodeInfo"]["kubeletVersion"])
