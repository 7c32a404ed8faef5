"""The ``manifest``, ``register`` and ``declare`` commands.

``manifest`` prints the Node object for a node in the pillar, and ``register`` creates or updates
that object. ``declare`` does the reverse: it generates the declaration from existing Nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from metalk8s_expand.cluster.config import arguments
from metalk8s_expand.cluster.config import settings as config_settings
from metalk8s_expand.cluster.config.arguments import Names
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.manifest import build_manifest
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.expansion.planning.host_conflicts import find_unwiped_hosts
from metalk8s_expand.operations.expansion.request import build_single_node_request
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.registration.blockers import find_blocker, find_unlabeled_member
from metalk8s_expand.operations.registration.description import (
    GeneratedPillar,
    describe_nodes,
    select_names,
)
from metalk8s_expand.platform.errors import ConflictError, raise_if_error
from metalk8s_expand.platform.messages import Hint, build_command, label_with_node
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
    """Return the Node manifest, as YAML, of a node described by the pillar or by ``overrides``."""
    import yaml

    node_manifest = build_node_manifest(ctx, name, overrides or {})
    return str(yaml.safe_dump(node_manifest, sort_keys=False, default_flow_style=False))


def register(
    ctx: CommandContext,
    name: str,
    overrides: Mapping[str, Any] | None = None,
    dry_run: bool = False,
) -> Result:
    """Create or patch a node's Node object, and return the changes.

    With ``dry_run``, nothing is written. Raises ConflictError if the existing Node must not be
    changed, for example because the roles of a deployed node would change, or Pods would stop.
    """
    arguments.validate_flags(dry_run=dry_run)
    settings, _ = ctx.resolve(build_single_node_request(name, overrides))
    kube = ctx.cluster.kube
    observation = node_registration.observe(kube, [name])
    node = settings.node(name)
    node_obj = observation.nodes.get(name)
    blocker = find_blocker(node, node_obj) if node_obj is not None else None
    blocker = blocker or find_unwiped_hosts(read_journal(kube), [node]).get(name)
    if not blocker and not node.is_etcd:
        blocker = find_unlabeled_member(node, node_obj, ctx.cluster.list_members() or ())
    if not blocker:
        node_registration.ensure_only_host(ctx.cluster, node, node_obj)
    is_master = node.is_master and not blocker
    if is_master and prepared_hosts.read(ctx.cluster, observation.nodes, [name]):
        message = Hint(
            "with a Node, this prepared host would get the secrets of an API server, and other"
            " nodes might list it as one; deploy it instead: ",
            node.command(),
        )
        blocker = label_with_node("prepared-master-registered", name, message)
    if blocker:
        raise build_rejection(ConflictError, name, [blocker])
    is_proxy_stale = node_registration.may_have_stale_proxy(ctx.cluster, name, node_obj)
    changes = node_registration.register(kube, node, test=dry_run, is_proxy_stale=is_proxy_stale)
    result: Result = {"node": name, "changes": changes}
    if dry_run:
        result["dry_run"] = True
    return result


def declare(ctx: CommandContext, nodes: Names = None) -> Result | str:
    """Generate pillar data that declares the existing Nodes as they are."""
    selected = arguments.parse_selection(nodes)
    requested_names = selected.nodes or ()
    observation = node_registration.observe(ctx.cluster.kube, with_managers=True)
    names = select_names(selected, observation.nodes)
    for name in requested_names:
        raise_if_error(observation.record_errors.get(name))
    description = _describe_observed_nodes(ctx, observation, names)
    rejected = [name for name in requested_names if name in description.undescribed]
    if rejected:
        raise ConflictError(
            "no declaration can describe these Nodes as they are",
            code="node-not-describable",
            node=", ".join(rejected),
            problems=[
                # The operator may have redirected the output to the pillar.
                label_with_node(
                    "node-not-describable",
                    name,
                    description.undescribed[name].transform(escape_jinja),
                )
                for name in rejected
            ],
            hint=Hint("fix these problems, or leave the Nodes out: ", build_command("declare")),
        )
    text = render_declaration(description, get_pillar_id(ctx.opts))
    if ctx.renders_text:
        return text
    return {
        "declaration": {PILLAR_KEY: description.pillar},
        "yaml": text,
        "undescribed": {name: reason.text for name, reason in description.undescribed.items()},
        "left_out": description.left_out,
    }


def _describe_observed_nodes(
    ctx: CommandContext, observation: node_registration.RegisteredNodes, names: list[str]
) -> GeneratedPillar:
    """A Node is ``undescribed`` if it is terminating, or if its ownership record is corrupt."""
    excluded = {
        name: Hint(observation.describe_record_error(name))
        for name in names
        if name in observation.record_errors
    }
    for name in names:
        if termination.is_terminating(observation.nodes[name]):
            excluded[name] = Hint(termination.explain(observation.nodes[name]))
    included = {name: observation.nodes[name] for name in names if name not in excluded}
    api_version = ctx.cluster.version(list(observation.nodes.values()))
    cluster_version = api_version.items[0] if api_version else ""
    # Use the pillar's profiles and key directory, or the built-in ones if there is no pillar.
    defaults = config_settings.parse(read_declared_pillar(ctx.opts)).defaults
    description = describe_nodes(included, observation.owned, defaults, cluster_version)
    return replace(description, undescribed={**description.undescribed, **excluded})


def render_declaration(description: GeneratedPillar, master_id: str) -> str:
    """Render a YAML file, with comments that list what is left out."""
    import yaml

    count = len(description.pillar["nodes"])
    noun = "Node" if count == 1 else "Nodes"
    comments = [f"{count} {noun} as the cluster has them, for the pillar of {master_id}."]
    for name, reason in description.undescribed.items():
        comments.append(f"{name} is not described: {reason.text}")
    for name, omitted in description.left_out.items():
        comments.append(f"{name} keeps these without declaring them: {', '.join(omitted)}")
    # A line break would end the comment.
    lines = [f"# {escape_control_chars(comment)}" for comment in comments]
    # The width keeps long values, such as host keys, on one line.
    body = yaml.safe_dump(
        {PILLAR_KEY: description.pillar}, sort_keys=False, default_flow_style=False, width=10_000
    )
    return escape_jinja("\n".join([*lines, body]).rstrip("\n"))
