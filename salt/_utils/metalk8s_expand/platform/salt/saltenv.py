"""The names of saltenvs, and of the orchestrations that a run starts in them.

A saltenv is a tree of states on the master's file server. Each version of a node has its own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

# Takes an SLS name and a saltenv, and returns whether the file server has that SLS.
SlsLookup = Callable[[str, str], bool]

PREFIX = "metalk8s-"
# Every deployment has this one.
DEPLOY_NODE_SLS = "metalk8s.orchestrate.deploy_node"
# This one installs software on a host that has no Node yet. For MetalK8s, a run generates it.
PREPARE_NODE_SLS = "metalk8s.orchestrate.prepare_node"


def format_saltenv(version: str) -> str:
    """Return the name of the saltenv that deploys nodes of this version: ``metalk8s-VERSION``."""
    return f"{PREFIX}{version}"


def clear_inherited_pillarenv(opts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options without a pillarenv that would hide the pillar of another saltenv.

    Before Salt 3006.28, 3007.15 and 3008.3, an orchestration uses its saltenv as the pillarenv, and
    passes both on to the runners that it calls.
    """
    is_inherited = opts.get("pillarenv") == opts.get("saltenv")
    return {**opts, "pillarenv": None} if is_inherited else dict(opts)
