"""Keep the deployment of nodes from interfering with a MetalK8s upgrade.

A Node's version label selects the saltenv from which every later state run configures the node.
Only an upgrade may change it on a deployed node, because only an upgrade installs that version in
the right order.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence

from metalk8s_expand.cluster.nodes import cordon, health, manifest
from metalk8s_expand.cluster.nodes.manifest import (
    APPLIED_VERSION_ANNOTATION,
    IN_PROGRESS_ANNOTATION,
)
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_annotations, get_labels
from metalk8s_expand.platform.messages import Command, Hint, Notice, to_notice
from metalk8s_expand.platform.sanitize import sanitize

UNPIN_HINT = (
    "delete the key version from the node's entry and from defaults, so that it follows the"
    " cluster, and run the same command again"
)


def rank(version: str) -> tuple[list[int], bool, list[str]]:
    """Return a sort key by which a pre-release comes before its release."""
    release, _, suffix = version.partition("-")
    numbers = [int(number) for number in re.findall(r"\d{1,9}", release)]
    return numbers, not suffix, [part.zfill(9) for part in suffix.split(".")]


def build_resume_hint(target: str, installed: Iterable[str]) -> Hint:
    """Say how to finish the change to ``target``. Only the newest release's scripts may run."""
    newest = max([target, *installed], key=rank)
    kind = "upgrade" if newest == target else "downgrade"
    # These may come from annotations.
    version, newest = (shlex.quote(sanitize(each)) for each in (target, newest))
    script = f"{releases.ISO.format(newest)}/{kind}.sh"
    return Hint(
        f"to resume an interrupted {kind} to {version}, run on the bootstrap node: ",
        Command(script if kind == "upgrade" else f"{script} --destination-version {version}"),
    )


def explain_relabeling(node: NodeSpec, node_obj: NodeObject) -> Notice | None:
    """Return a problem if ``node.version`` differs from a deployed Node's version label."""
    label = get_labels(node_obj).get(manifest.VERSION_LABEL)
    if not label or label == node.version or not health.is_deployed(node_obj):
        return None
    advice = Hint(
        build_resume_hint(node.version, [label]),
        f"; if the label {manifest.VERSION_LABEL} was edited, correct it",
    )
    if node.is_version_pinned:
        # An older pin is what an upgrade leaves behind, and no reason for a downgrade.
        is_outdated = rank(node.version) < rank(label)
        advice = Hint(UNPIN_HINT) if is_outdated else Hint(advice, "; otherwise ", UNPIN_HINT)
    message = Hint(
        f"{node.name} is deployed with version {sanitize(label)}, but is expected to have"
        f" {node.version}, and only MetalK8s changes the version of a node; ",
        advice,
    )
    return to_notice(message)


def explain_interrupted_upgrade(
    node: NodeSpec, node_obj: NodeObject, control_plane: Sequence[NodeObject]
) -> Notice | None:
    """Return a message if a MetalK8s upgrade was interrupted at this deployed Node, or else None.

    Such a Node already has the new version label, so it resembles a Node whose first deployment is
    unfinished. The difference is that it ran another version before, which newer MetalK8s releases
    record in an annotation. Without that annotation, an upgrade is assumed if the Node's kubelet
    version differs from that of any deployed ``control_plane`` Node.
    """
    annotations = get_annotations(node_obj)
    target = annotations.get(IN_PROGRESS_ANNOTATION) or node.version
    applied = annotations.get(APPLIED_VERSION_ANNOTATION)
    if applied:
        is_upgrade = applied != target
    else:
        verified = filter(_has_verified_kubelet, control_plane)
        is_upgrade = _has_verified_kubelet(node_obj) and any(
            health.get_kubelet_version(other) != health.get_kubelet_version(node_obj)
            for other in verified
        )
    if not is_upgrade:
        return None
    labels = [get_labels(other).get(manifest.VERSION_LABEL) for other in control_plane]
    hint = build_resume_hint(target, filter(None, [applied, *labels]))
    return to_notice(Hint(f"MetalK8s's change of version stopped at {node.name}; ", hint))


def _has_verified_kubelet(node_obj: NodeObject) -> bool:
    """Return whether the Node has a kubelet, other than from a deployment that we hold back."""
    # A claim alone may be left from a killed run, and the cordon that of a later upgrade.
    is_held = cordon.is_cordoned_by_us(node_obj) and not cordon.has_claimed_cordon(node_obj)
    return health.is_deployed(node_obj) and not (is_held or cordon.awaits_pod_test(node_obj))
