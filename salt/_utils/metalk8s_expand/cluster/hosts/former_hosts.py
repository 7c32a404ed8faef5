"""Remember how to reach a host whose Node was deleted although the host was not reset.

This happens when a failed deployment is rolled back, and when a node is removed by force. Unless
the node is listed in the pillar, its Node was the only record of its address, which ``remove_node``
needs to reset the host later. So the Node's manifest is saved in the master's cache.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.salt import cache

log = logging.getLogger(__name__)


def save_manifest(opts: Mapping[str, Any], node: NodeSpec) -> None:
    """Save the Node manifest of ``node``, which includes its SSH settings, in the master's cache.

    This allows the host to be reached and reset after its Node has been deleted. A failure is only
    logged: the operator can still supply the address by adding the node to the pillar.
    """
    path = locate_manifest(opts, node.name)
    content = json.dumps(manifest.build_manifest(node))
    try:
        cache.store_file(str(path.parent), path.name, content)
    except OSError as error:
        log.warning("the address of %s was not saved in %s: %s", node.name, path, error.strerror)


def load_manifest(opts: Mapping[str, Any], name: str) -> NodeObject | None:
    """Return the manifest that was saved when this node's Node was deleted, or None."""
    return cast("NodeObject | None", cache.load_report(locate_manifest(opts, name)))


def delete_manifest(opts: Mapping[str, Any], name: str) -> None:
    """Delete the saved manifest of a node whose host has been reset."""
    with suppress(OSError):
        locate_manifest(opts, name).unlink()


def locate_manifest(opts: Mapping[str, Any], name: str) -> Path:
    """Return the path in the master's cache for a deleted Node's manifest. It may not exist."""
    return cache.locate_directory(opts) / "former-hosts" / f"{name}.json"
