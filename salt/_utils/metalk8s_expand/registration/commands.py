"""Implement ``manifest``, ``register`` and ``declare``: from a declaration to a Node, and back."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from metalk8s_expand.clients.salt.master import get_pillar_id
from metalk8s_expand.clients.salt.pillar import PILLAR_KEY, read_declared_pillar
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.arguments import Names
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.request import add_undeclared_node
from metalk8s_expand.config import selection
from metalk8s_expand.config import settings as config_settings
from metalk8s_expand.errors import ConflictError, raise_if_error
from metalk8s_expand.nodes import termination
from metalk8s_expand.nodes.manifest import build_manifest
from metalk8s_expand.registration import node_registration
from metalk8s_expand.registration.blockers import find_blocker
from metalk8s_expand.registration.description import Description, describe_nodes, select_names
from metalk8s_expand.runs.plans import EXPANSION_PLAN_COMMAND, build_rejection


def manifest(ctx: CommandContext, name: str, overrides: Mapping[str, Any] | None = None) -> str:
    """Return the Node manifest as YAML."""
    import yaml

    node = add_undeclared_node(ctx.settings(), name, overrides or {}).node(name)
    return str(yaml.safe_dump(build_manifest(node), sort_keys=False, default_flow_style=False))


def register(
    ctx: CommandContext,
    name: str,
    overrides: Mapping[str, Any] | None = None,
    dry_run: bool = False,
) -> Result:
    """Create or correct the Node object; return its changes."""
    arguments.validate_flags(dry_run=dry_run)
    settings = add_undeclared_node(ctx.settings(), name, overrides or {})
    kube = ctx.cluster.kube
    seen = node_registration.observe(kube, [name])
    node = settings.node(name)
    node_obj = seen.nodes.get(name)
    blocker = None if node_obj is None else find_blocker(node, node_obj)
    if blocker:
        raise build_rejection(EXPANSION_PLAN_COMMAND, ConflictError, name, [blocker])
    changes = node_registration.register(kube, node, test=dry_run)
    return {"node": name, "changes": changes, **({"dry_run": True} if dry_run else {})}


def declare(ctx: CommandContext, nodes: Names = None) -> Result | str:
    """Return the declaration that describes the Nodes as they are; nothing is changed.

    Raises SettingsError for names of no Node, and ConflictError for a Node that the caller names
    and that no declaration can describe.
    """
    wanted = selection.parse_selection(nodes)
    seen = node_registration.observe(ctx.cluster.kube)
    names = select_names(wanted, seen.nodes)
    for name in wanted.nodes or ():
        raise_if_error(seen.damaged.get(name))
    excluded = {name: seen.damage(name) for name in names if name in seen.damaged}
    for name in names:
        if termination.is_terminating(seen.nodes[name]):
            excluded[name] = termination.explain(seen.nodes[name])
    chosen = {name: seen.nodes[name] for name in names if name not in excluded}
    told = ctx.cluster.version(list(seen.nodes.values()))
    # The profiles and the key directory of the pillar, or the defaults without a pillar.
    terms = config_settings.parse(read_declared_pillar(ctx.opts)).terms
    described = describe_nodes(chosen, seen.owned, terms, told.items[0] if told else "")
    described = replace(described, undescribed={**described.undescribed, **excluded})
    refused = [name for name in wanted.nodes or () if name in described.undescribed]
    if refused:
        raise ConflictError(
            "no declaration can describe these Nodes as they are",
            node=", ".join(refused),
            problems=[f"{name}: {described.undescribed[name]}" for name in refused],
            hint="fix these problems, or leave the Nodes out: salt-run metalk8s_expand.declare",
        )
    text = render_declaration(described, get_pillar_id(ctx.opts))
    if ctx.for_people:
        return text
    return {
        "declaration": {PILLAR_KEY: described.pillar},
        "yaml": text,
        "undescribed": described.undescribed,
        "left_out": described.left_out,
    }


def render_declaration(described: Description, master_id: str) -> str:
    """Return the text of a pillar file, with what it does not describe as comments."""
    import yaml

    count = len(described.pillar["nodes"])
    lines = [
        f"# {count} Node{'' if count == 1 else 's'} as the cluster has them, for the pillar of"
        f" {master_id}."
    ]
    for name, reason in described.undescribed.items():
        lines.append(f"# {name} is not described: {reason}")
    for name, items in described.left_out.items():
        lines.append(f"# {name} keeps what no declaration can state: {', '.join(items)}")
    # A long line stays whole, such as a host key.
    body = yaml.safe_dump(
        {PILLAR_KEY: described.pillar}, sort_keys=False, default_flow_style=False, width=10_000
    )
    return "\n".join([*lines, body]).rstrip("\n")
