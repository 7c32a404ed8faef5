"""The names of saltenvs, and of the SLS that this project ships.

A saltenv is a tree of states on the master's file server. Each version of a node has its own.
"""

from __future__ import annotations

from collections.abc import Callable

# Takes an SLS name and a saltenv, and returns whether the file server has that SLS.
SlsLookup = Callable[[str, str], bool]

PREFIX = "metalk8s-"
# Every deployment has this one.
ORCHESTRATION = "metalk8s.orchestrate.deploy_node"
# Only the standalone deployment has these.
PREPARATION = "metalk8s.orchestrate.prepare_node"
RENEWAL = "metalk8s.orchestrate.renew_certificates"
APISERVER_PROXY = "metalk8s.roles.node.apiserver_proxy"


def format_saltenv(version: str) -> str:
    """Return the name of the saltenv that deploys nodes of this version: ``metalk8s-VERSION``."""
    return f"{PREFIX}{version}"
