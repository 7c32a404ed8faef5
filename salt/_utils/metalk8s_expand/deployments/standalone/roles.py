"""Reject combinations of roles that MetalK8s can deploy, but the standalone deployment cannot."""

from __future__ import annotations

from collections.abc import Callable

from metalk8s_expand.cluster.config.settings import (
    INVALID_ARGUMENTS_MESSAGE,
    PILLAR,
    Settings,
    build_pillar_error,
    raise_problems,
)
from metalk8s_expand.platform.errors import InvalidField, raise_if_error

_MESSAGE = "has master without etcd, which the standalone deployment does not support"
_HINT = "add the role etcd: its API server uses the etcd member on its own node"


def ensure_roles_supported(is_standalone: Callable[[str], bool], declared: Settings) -> None:
    """Raise SettingsError if the standalone deployment would deploy a master without etcd.

    ``is_standalone`` takes a version, and is called only for such a master.
    """
    problems = {}
    for node in declared.nodes.values():
        if not node.is_master or node.is_etcd or not is_standalone(node.version):
            continue
        if node.arguments and not node.profile:
            problem = InvalidField(f"add_node:{node.name}:roles", list(node.roles), _MESSAGE, _HINT)
            raise_problems(INVALID_ARGUMENTS_MESSAGE, [problem], node.name, code="invalid-argument")
        entry = f"profiles:{node.profile}" if node.profile else f"nodes:{node.name}"
        problems[entry] = InvalidField(f"{PILLAR}:{entry}:roles", list(node.roles), _MESSAGE, _HINT)
    raise_if_error(build_pillar_error(list(problems.values())))
