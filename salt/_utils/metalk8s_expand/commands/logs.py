"""Implement ``logs``: read the logs of a node over Salt, or over SSH if its minion is silent."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt.minions import Minions
from metalk8s_expand.clients.ssh.command import Target, check_hint, no_answer, run_script
from metalk8s_expand.cluster import roster
from metalk8s_expand.cluster.context import from_observed
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.domain.declaration.settings import WRONG_ARGUMENTS
from metalk8s_expand.domain.parsing.suggestions import suggestion
from metalk8s_expand.domain.salt import orchestration_result
from metalk8s_expand.errors import (
    ExpandError,
    Problem,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.remote import host_facts, read_logs
from metalk8s_expand.reports.node_logs import SALT, SSH, readable_parts, render_node_logs

FUNCTION = "metalk8s_expand_host.logs"
# Seconds that the host has, and that the SSH connection may take beside them.
HOST_S = 10.0
DEFAULT_LINES, MOST_LINES = 50, 1000


def logs(ctx: CommandContext, node: object, lines: object) -> Result:
    """Return the last lines of the logs of a node. Nothing is changed.

    A declared node needs no API server. Raises SettingsError for an unknown node, and
    UnreachableError if the host cannot be reached.
    """
    name = arguments.node_name(node)
    most = arguments.whole_number("lines", lines, MOST_LINES)
    settings = ctx.declaration()
    declared = settings.nodes.get(name)
    if not (declared or ctx.minions.accepted([name]) or ctx.cluster.kube.node(name)):
        remedy = suggestion(name, [*settings.nodes, *sorted(ctx.minions.accepted())])
        problem = Problem("node", name, "is no declared node, no Node and no minion", remedy)
        raise SettingsError(WRONG_ARGUMENTS, problems=[problem])

    def target() -> Target:
        node = declared
        if node is None:
            node_obj = ctx.cluster.kube.node(name)
            if node_obj is None:
                raise ExpandError("neither the pillar nor a Node has its address", node=name)
            node = from_observed(node_obj)
        return roster.ssh_targets([node], roster.access_from(ctx.opts, settings))[0]

    data = fetch_node_logs(name, most, ctx.minions, target, settings.ssh_timeout)
    return ctx.render(render_node_logs, {"node": name, "lines": most, **data})


def fetch_node_logs(
    node: str,
    lines: int,
    minions: Minions,
    target: Callable[[], Target],
    ssh_timeout: float,
) -> dict[str, Any]:
    """Return the parts of the logs of a node, and over which connection they came.

    ``target`` returns the SSH target of the host, and is called only if the minion does not answer.
    ``ssh_timeout`` is in seconds. Raises UnreachableError with both reasons if no connection works.
    """
    try:
        answers = minions.ask([node], FUNCTION, [lines, node])
    except UnreachableError as error:
        silence = error.message
    else:
        parts = readable_parts(answers.get(node), lines)
        if parts is not None:
            return {"over": SALT, "parts": parts, "notes": []}
        silence = "the minion has no accepted key, or does not answer"
        if node in answers:
            silence = f"the minion answers: {orchestration_result.reason(answers[node])}"
    try:
        parts = _over_ssh(node, lines, target(), ssh_timeout)
    except ExpandError as error:
        raise UnreachableError(
            "its logs can be read neither over Salt nor over SSH",
            node=node,
            problems=[f"Salt: {silence}", f"SSH: {error.summary}"],
            hint=error.hint or check_hint(node),
            log=error.log,
            cause=error.cause,
        ) from error
    return {"over": SSH, "parts": parts, "notes": [f"not over Salt: {silence}"]}


def _over_ssh(node: str, lines: int, target: Target, timeout: float) -> list[dict[str, Any]]:
    source = Path(read_logs.__file__).read_text(encoding="utf-8")
    request = json.dumps({"lines": lines, "node": node, "seconds": HOST_S})
    answer = run_script(target, source, request, timeout + HOST_S + 5)
    document = host_facts.answer(answer.stdout, read_logs.MARK)  # type: ignore[no-untyped-call]
    parts = readable_parts((document or {}).get("parts"), lines)
    if parts is None:
        raise no_answer(node, "the script", answer)
    return parts
