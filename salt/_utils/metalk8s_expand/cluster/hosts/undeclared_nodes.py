"""Find the SSH settings of nodes that the pillar does not list, such as those of MetalK8s's UI.

Their Node is the only record of their address. A rollback or a forced removal deletes it without
resetting the host, so its manifest is saved in the master's cache for a later ``remove_node``.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import manifest, roles, ssh_annotations
from metalk8s_expand.cluster.nodes.manifest import infer_spec
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    get_annotations,
    get_labels,
    get_name,
)
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.salt import cache

log = logging.getLogger(__name__)

KIND: cache.RecordKind = "former-hosts"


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
        node_obj = existing.get(name)
        # A kubelet that registers its Node again gives it no SSH annotations.
        if ssh_annotations.HOST not in get_annotations(node_obj or {}):
            node_obj = load_manifest(cluster.opts, name) or node_obj
        if node_obj and roles.BOOTSTRAP not in roles.parse_roles(get_labels(node_obj)):
            found[name] = describe_node(node_obj, declared)
    return found


def save_manifest(opts: Mapping[str, Any], node: NodeSpec) -> None:
    """A failure is only logged: the operator can still declare the node with its address."""
    try:
        cache.save_record(opts, KIND, node.name, manifest.build_manifest(node))
    except OSError as error:
        path = locate_manifest(opts, node.name)
        log.warning("the address of %s was not saved in %s: %s", node.name, path, error.strerror)


def load_manifest(opts: Mapping[str, Any], name: str) -> NodeObject | None:
    return cast("NodeObject | None", cache.load_record(opts, KIND, name))


def delete_manifest(opts: Mapping[str, Any], name: str) -> None:
    """Delete the saved manifest of a node whose host has been reset."""
    with suppress(OSError):
        locate_manifest(opts, name).unlink()


def locate_manifest(opts: Mapping[str, Any], name: str) -> Path:
    return cache.locate_record(opts, KIND, name)


def describe_node(node_obj: NodeObject, declared: Settings) -> NodeSpec:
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
