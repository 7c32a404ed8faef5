"""Match Salt targets against node names, for the salt-ssh roster.

A node role, such as ``etcd``, can be used as a nodegroup that selects all nodes with that role.
Compound targets are not supported, because salt-ssh does not support them.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.errors import SettingsError

_GLOB_CHARACTERS = re.compile(r"[*?\[]")
_COMPOUND_CHARACTERS = re.compile(r"[\s()@]")

TargetExpression: TypeAlias = str | Iterable[str]
RolesByNode: TypeAlias = Mapping[str, tuple[str, ...]]


def list_literal_names(tgt: TargetExpression, tgt_type: str) -> tuple[str, ...]:
    """Return the exact node names in a Salt target. A pattern or a nodegroup has none."""
    if tgt_type == "list":
        return tuple(dict.fromkeys(_split_names(tgt)))
    if tgt_type == "glob" and isinstance(tgt, str) and not _GLOB_CHARACTERS.search(tgt):
        return (str(tgt),)
    return ()


def match_target(
    tgt: TargetExpression, tgt_type: str, roles_by_node: RolesByNode, nodegroups: Mapping[str, Any]
) -> list[str]:
    """Return the names of the nodes that a Salt target selects.

    Patterns and nodegroups are matched against the nodes in ``roles_by_node``. Exact names are
    returned even if no such node is known. Raises SettingsError if the target is invalid.
    """
    literal_names = list_literal_names(tgt, tgt_type)
    if tgt_type == "list" or literal_names:
        return list(literal_names)
    expression = str(tgt)
    if tgt_type == "glob":
        return [name for name in roles_by_node if fnmatch.fnmatchcase(name, expression)]
    if tgt_type == "nodegroup":
        group = _resolve_nodegroup(expression, roles_by_node, nodegroups)
        return [name for name in roles_by_node if name in group]
    if tgt_type != "pcre":
        raise SettingsError(
            f"the roster cannot match {expression!r} as {tgt_type!r}",
            code="invalid-target",
            hint="use glob, list, pcre or nodegroup",
        )
    try:
        pattern = re.compile(expression)
    except re.error as error:
        raise SettingsError(
            f"the target {expression!r} is not a regular expression: {error}",
            code="invalid-target",
            hint="correct the expression",
        ) from error
    # Salt's -E anchors a pattern at the start only.
    return [name for name in roles_by_node if pattern.match(name)]


def _resolve_nodegroup(
    group_name: str, roles_by_node: RolesByNode, nodegroups: Mapping[str, Any]
) -> set[str]:
    """Return the nodes in a nodegroup, or else the nodes that have the role of that name.

    A nodegroup in the master's configuration must be a list, or a string such as "L@a,b".
    """
    if group_name in nodegroups:
        definition = nodegroups[group_name]
        if isinstance(definition, str):
            definition = definition.removeprefix("L@")
        names = _split_names(definition)
        for name in names:
            if _COMPOUND_CHARACTERS.search(name):
                raise SettingsError(
                    f"the nodegroup {group_name!r} is a compound expression: {name!r}",
                    code="invalid-target",
                    hint="salt-ssh supports only lists: write names into ssh_list_nodegroups",
                )
        return set(names)
    if group_name not in roles.KNOWN:
        raise SettingsError(
            f"there is no nodegroup {group_name!r}",
            code="invalid-target",
            hint=f"add it to ssh_list_nodegroups, or use a role: {', '.join(roles.KNOWN)}",
        )
    return {name for name, node_roles in roles_by_node.items() if group_name in node_roles}


def _split_names(target: TargetExpression) -> list[str]:
    entries = target.split(",") if isinstance(target, str) else target
    names = (str(entry).strip() for entry in entries)
    return [name for name in names if name]
