"""The ``manifest``, ``register`` and ``declare`` commands.

``manifest`` prints the Node object for a declared node, and ``register`` creates or updates that
object. ``declare`` does the reverse: it generates the declaration from existing Nodes.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from metalk8s_expand.cluster.config import arguments
from metalk8s_expand.cluster.config import settings as config_settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import duplicates, prepared_hosts
from metalk8s_expand.cluster.nodes.manifest import build_manifest
from metalk8s_expand.cluster.nodes.presence import Presence
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.expansion.planning.host_conflicts import find_unwiped_hosts
from metalk8s_expand.operations.expansion.request import build_single_node_request
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.registration.blockers import find_blocker, find_unlabeled_member
from metalk8s_expand.operations.registration.description import describe_nodes
from metalk8s_expand.operations.registration.ownership_store import load_records
from metalk8s_expand.platform.errors import (
    ConflictError,
    InvalidField,
    SettingsError,
    raise_if_error,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.messages import Hint, Notice, build_command, label_with_node
from metalk8s_expand.platform.parsing.reader import suggest_names
from metalk8s_expand.platform.salt.master import get_pillar_id
from metalk8s_expand.platform.salt.pillar import PILLAR_KEY, read_declared_pillar
from metalk8s_expand.platform.sanitize import escape_control_chars, escape_jinja
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.plans import build_rejection


def build_node_manifest(ctx: CommandContext, name: str, overrides: Mapping[str, Any]) -> Result:
    """Return the manifest of a node that the pillar or the arguments ``overrides`` describe."""
    settings, _ = ctx.resolve(build_single_node_request(name, overrides))
    return dict(build_manifest(settings.node(name)))


def manifest(ctx: CommandContext, name: str, overrides: Mapping[str, Any] | None = None) -> str:
    return _dump_yaml(build_node_manifest(ctx, name, overrides or {}))


def register(
    ctx: CommandContext,
    name: str,
    overrides: Mapping[str, Any] | None = None,
    dry_run: bool = False,
) -> Result:
    arguments.validate_flags(dry_run=dry_run)
    settings, _ = ctx.resolve(build_single_node_request(name, overrides))
    cluster, node = ctx.cluster, settings.node(name)
    node_obj = cluster.kube.node(name)
    if blocker := _find_blocker(cluster, node, node_obj):
        raise build_rejection(ConflictError, name, [blocker])
    is_stale = node_registration.may_have_stale_proxy(cluster, name, node_obj)
    changes = node_registration.register(cluster.kube, node, dry_run, is_proxy_stale=is_stale)
    return {"node": name, "changes": changes, **({"dry_run": True} if dry_run else {})}


def _find_blocker(
    cluster: ClusterContext, node: NodeSpec, node_obj: NodeObject | None
) -> Notice | None:
    name = node.name
    blocker = find_blocker(node, node_obj) if node_obj else None
    blocker = blocker or find_unwiped_hosts(read_journal(cluster.kube), [node]).get(name)
    if not blocker and not node.is_etcd:
        blocker = find_unlabeled_member(node, node_obj, cluster.list_members() or ())
    if blocker:
        return blocker
    if not Presence(node_obj).has_role_labels:
        # A new Node would give its secrets to any machine that has the name.
        survey = duplicates.find_duplicates(cluster, {name: node.address})
        survey.ensure_no_conflict(node, "register")
    nodes = {name: node_obj} if node_obj else {}
    if node.is_master and prepared_hosts.read(cluster, nodes, [name]):
        reason = "with a Node, this prepared host would get the secrets of an API server"
        message = Hint(f"{reason}; deploy it instead: ", node.command())
        return label_with_node("prepared-master-registered", name, message)
    return None


def declare(ctx: CommandContext, nodes: arguments.Names = None) -> Result | str:
    patterns = arguments.parse_selection(nodes).nodes
    owned, errors = load_records(ctx.cluster.kube, None)
    existing = {get_name(each): each for each in ctx.cluster.kube.nodes_with_managers()}
    names = _select_names(patterns, existing)
    for name in patterns or ():
        raise_if_error(errors.get(name))
    version = ctx.cluster.version(list(existing.values()))
    description = describe_nodes(
        {name: existing[name] for name in names if name not in errors},
        owned,
        config_settings.parse(read_declared_pillar(ctx.opts)).defaults,
        version.items[0] if version else "",
    )
    undescribed = dict(description.undescribed)
    undescribed |= {name: errors[name].as_notice.message for name in names if name in errors}
    if rejected := [name for name in patterns or () if name in undescribed]:
        code = "node-not-describable"
        raise ConflictError(
            "no declaration can describe these Nodes as they are",
            code=code,
            node=", ".join(rejected),
            # The operator may have redirected the output to the pillar.
            problems=[
                label_with_node(code, name, undescribed[name].transform(escape_jinja))
                for name in rejected
            ],
            hint=Hint("fix these problems, or leave the Nodes out: ", build_command("declare")),
        )

    declaration = {PILLAR_KEY: description.pillar}
    reasons = {name: reason.text for name, reason in undescribed.items()}
    comments = [f"The Nodes as the cluster has them, for the pillar of {get_pillar_id(ctx.opts)}."]
    comments += [f"{name} is not described: {reason}" for name, reason in reasons.items()]
    for name, omitted in description.left_out.items():
        comments.append(f"{name} keeps these without declaring them: {', '.join(omitted)}")
    # A line break would end the comment.
    header = "".join(f"# {escape_control_chars(comment)}\n" for comment in comments)
    text = escape_jinja(header + _dump_yaml(declaration).rstrip("\n"))
    if ctx.renders_text:
        return text
    return {
        "declaration": declaration,
        "yaml": text,
        "undescribed": reasons,
        "left_out": description.left_out,
    }


def _select_names(patterns: Sequence[str] | None, names: Collection[str]) -> list[str]:
    unmatched = [
        each
        for each in patterns or ()
        if not (fnmatch.filter(names, each) if arguments.is_glob(each) else each in names)
    ]
    problems = [
        InvalidField("nodes", pattern, "matches no Node", hint)
        for pattern, hint in suggest_names(unmatched, names).items()
    ]
    if problems:
        message = config_settings.INVALID_ARGUMENTS_MESSAGE
        raise SettingsError(message, code="no-matching-node", problems=problems)
    return arguments.match_names(patterns, names)


def _dump_yaml(data: Mapping[str, Any]) -> str:
    import yaml

    # The width keeps long values, such as host keys, on one line.
    return str(yaml.safe_dump(data, sort_keys=False, default_flow_style=False, width=10_000))
