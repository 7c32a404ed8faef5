"""The read-only commands that examine hosts: ``preflight``, ``check_ssh`` and ``host_keys``."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from metalk8s_expand.cluster.config.arguments import Names, is_glob
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.config.sources import describe_empty_declaration
from metalk8s_expand.cluster.hosts import roster, undeclared_nodes, unverified_hosts
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.operations.preflight import render, ssh
from metalk8s_expand.operations.preflight.host_keys import (
    describe_hosts,
    format_sections,
    scan_host,
)
from metalk8s_expand.operations.preflight.hosts import run_host_preflight
from metalk8s_expand.platform.console.salt_output import adapt_text
from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.messages import serialize_details, serialize_texts
from metalk8s_expand.platform.sanitize import escape_jinja
from metalk8s_expand.platform.ssh.process import run_on_all

log = logging.getLogger(__name__)

T = TypeVar("T")


def preflight(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    settings, names = ExpandRequest.parse(nodes, profiles).resolve(ctx.settings())
    selected = settings.select_nodes(names)
    result = run_host_preflight(ctx.cluster, selected, settings, ctx.clock, ctx.progress)
    return ctx.render(lambda _: render.render_preflight(result), result.as_dict())


def check_ssh(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    settings, selected, _ = _select_hosts(ctx, ExpandRequest.parse(nodes, profiles))
    shared = roster.build_settings(ctx.opts, settings)

    def log_in(hosts: Sequence[NodeSpec]) -> dict[str, ssh.ReachableHostData | UnreachableError]:
        targets = roster.build_ssh_targets(hosts, shared)
        client = ctx.cluster.ssh()
        return ssh.check_ssh(client, targets, settings.ssh_timeout, settings.ssh_parallel)

    # The logins may add keys to known_hosts, so look at it first.
    warnings = unverified_hosts.find_warnings(ctx.opts, settings, selected)
    if not settings.nodes:
        warnings.append(describe_empty_declaration(ctx.opts))
    results = log_in(selected)
    reached, unreachable = _split(results)
    causes = {name: (settings.nodes[name], error.cause) for name, error in unreachable.items()}
    if vouched := unverified_hosts.learn(ctx.cluster, settings, causes):
        reached, unreachable = _split(results | log_in(settings.select_nodes(vouched)))
    data = {
        "reached": reached,
        "warnings": serialize_texts(warnings),
        "warning_details": serialize_details(warnings),
        **_serialize_errors(unreachable),
    }
    return ctx.render(lambda _: render.render_ssh(len(reached), unreachable, warnings), data)


def host_keys(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    settings, selected, pillar_entries = _select_hosts(ctx, ExpandRequest.parse(nodes, profiles))
    scan = partial(scan_host, ctx.cluster, timeout=settings.ssh_timeout)
    scans, unreachable = _split(run_on_all(selected, scan, settings.ssh_parallel))
    hosts = describe_hosts(ctx.cluster, settings, scans, pillar_entries)
    sections = format_sections(hosts)
    if unreachable:
        sections.append(render_text(render.render_unreachable(unreachable)))
    if not settings.nodes:
        sections.append(describe_empty_declaration(ctx.opts).text)
    is_verified = bool(hosts) and all(host["verified"] for host in hosts.values())
    data = {"verified": is_verified, "hosts": hosts, **_serialize_errors(unreachable)}
    return ctx.render(lambda _: escape_jinja(adapt_text("\n\n".join(sections))), data)


def _select_hosts(
    ctx: CommandContext, request: ExpandRequest
) -> tuple[Settings, Sequence[NodeSpec], dict[str, Any]]:
    """Accept undeclared Nodes too, because a removal logs in to their hosts."""
    declared, pillar_entries = ctx.read_raw_declaration()
    names = request.selection.nodes or ()
    if undeclared := [name for name in names if name not in declared.nodes and not is_glob(name)]:
        try:
            found = undeclared_nodes.find_nodes(ctx.cluster, declared, undeclared)
            declared = replace(declared, nodes={**declared.nodes, **found})
        except ExpandError as error:
            # The names are reported as undeclared below. Declaring them works without the API.
            log.warning("cannot read the undeclared Nodes: %s", error)
    settings, selected = request.resolve(declared)
    return settings, settings.select_nodes(selected), pillar_entries


def _split(
    results: Mapping[str, T | UnreachableError],
) -> tuple[dict[str, T], dict[str, UnreachableError]]:
    return (
        {name: each for name, each in results.items() if not isinstance(each, UnreachableError)},
        {name: each for name, each in results.items() if isinstance(each, UnreachableError)},
    )


def _serialize_errors(errors: Mapping[str, UnreachableError]) -> Result:
    return {
        "unreachable": {name: error.as_dict() for name, error in errors.items()},
        "retcode": UnreachableError.retcode if errors else 0,
    }
