"""Implement ``health``: check the cluster and report all of its problems at once.

``deployments/health/verification.py`` says what makes a node healthy.
"""

from __future__ import annotations

from metalk8s_expand.cluster.config.arguments import Names, parse_all, validate_flags
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.operations.status.health import check_health
from metalk8s_expand.operations.status.render import render_health


def health(
    ctx: CommandContext, nodes: Names = None, profiles: Names = None, probe: bool = False
) -> Result:
    request, _ = parse_all(
        lambda: ExpandRequest.parse(nodes, profiles), lambda: validate_flags(probe=probe)
    )
    settings = ctx.settings()
    result = check_health(ctx.cluster, settings, request.selection, ctx.clock, ctx.progress, probe)
    return ctx.render(lambda _: render_health(result), result.data)
