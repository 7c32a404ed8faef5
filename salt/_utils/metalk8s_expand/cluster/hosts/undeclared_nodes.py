"""Find the SSH settings of nodes that the pillar does not list, such as those of MetalK8s's UI."""

from __future__ import annotations

import copy
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import former_hosts
from metalk8s_expand.cluster.nodes import roles, ssh_annotations
from metalk8s_expand.cluster.nodes.observed import infer_spec
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.metadata import get_annotations, get_labels, get_name
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.parsing import scalars


def find_nodes(
    cluster: ClusterContext, declared: Settings, names: Collection[str]
) -> dict[str, NodeSpec]:
    """Describe the named nodes from their Nodes, or from the manifests saved at their deletion.

    Unknown names are omitted, and so is the bootstrap node, which cannot be declared. Raises
    SettingsError if a Node's SSH annotations are invalid.
    """
    existing = {get_name(node_obj): node_obj for node_obj in cluster.kube.nodes()}
    found = {}
    for name in names:
        try:
            # The name becomes part of a path.
            scalars.node_name(name)
        except scalars.InvalidValueError:
            continue
        node_obj = existing.get(name) or former_hosts.load_manifest(cluster.opts, name)
        if node_obj and roles.BOOTSTRAP not in roles.parse_roles(get_labels(node_obj)):
            found[name] = _describe_node(node_obj, declared)
    return found


def _describe_node(node_obj: NodeObject, declared: Settings) -> NodeSpec:
    """Describe a Node. The default SSH key replaces one outside the key directory."""
    annotations = dict(get_annotations(node_obj))
    annotated_path = annotations.pop(ssh_annotations.KEY_PATH, None)
    key_path = declared.defaults.ssh.key_path
    with suppress(scalars.InvalidValueError):
        key_path = scalars.key_path(declared.key_directory)(annotated_path)
    without_key = copy.deepcopy(node_obj)
    without_key["metadata"]["annotations"] = annotations
    node = infer_spec(without_key)
    return replace(node, ssh=replace(node.ssh, key_path=key_path))
