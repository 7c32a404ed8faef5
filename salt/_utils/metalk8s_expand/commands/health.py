"""Implement ``health``: check the cluster, and report all of its problems at once."""

from __future__ import annotations

from metalk8s_expand.cluster.config.arguments import Names, parse_all, validate_flags
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.operations.status.health import check_health
from metalk8s_expand.operations.status.render import render_health
from metalk8s_expand.platform.messages import serialize_details, serialize_texts


def health(
    ctx: CommandContext,
    nodes: Names = None,
    profiles: Names = None,
    probe: bool = False,
    verbose: bool = False,
) -> Result:
    request, _ = parse_all(
        lambda: ExpandRequest.parse(nodes, profiles),
        lambda: validate_flags(probe=probe, verbose=verbose),
    )
    settings = ctx.settings()
    result = check_health(ctx.cluster, settings, request.selection, ctx.clock, ctx.progress, probe)
    data = {
        "healthy": result.error is None,
        "nodes": result.declared_count,
        "checked": result.checked_count,
        "prepared": result.prepared,
        "warnings": serialize_texts(result.warnings),
        "warning_details": serialize_details(result.warnings),
        "untested": serialize_texts(result.untested),
        "untested_details": serialize_details(result.untested),
        "overview": result.overview.as_dict(),
        "certificates": {name: each.as_dict() for name, each in result.certificates.items()},
        "history": result.history,
    }
    if result.error:
        data |= {"retcode": result.error.retcode, "error": result.error.as_dict()}
    return ctx.render(lambda _: render_health(result, verbose), data)
