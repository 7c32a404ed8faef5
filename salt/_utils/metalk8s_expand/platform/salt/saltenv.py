"""The names of saltenvs, and of the orchestrations that a run starts in them.

A saltenv is a tree of states on the master's file server. Each version of a node has its own.
"""

from __future__ import annotations

from collections.abc import Callable

# Takes an SLS name and a saltenv, and returns whether the file server has that SLS.
SlsLookup = Callable[[str, str], bool]

PREFIX = "metalk8s-"
# Every deployment has this one.
ORCHESTRATION = "metalk8s.orchestrate.deploy_node"
# This one installs software on a host that has no Node yet. For MetalK8s, a run generates it.
PREPARATION = "metalk8s.orchestrate.prepare_node"


def format_saltenv(version: str) -> str:
    """Return the name of the saltenv that deploys nodes of this version: ``metalk8s-VERSION``."""
    return f"{PREFIX}{version}"
