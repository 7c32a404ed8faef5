"""Implement ``logs``: read the logs of a node over Salt, or over SSH if its minion is silent."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt import orchestration_result
from metalk8s_expand.clients.salt.minions import Minions
from metalk8s_expand.clients.ssh.command import build_no_output_error, format_check_hint, run_script
from metalk8s_expand.clients.ssh.target import Target
from metalk8s_expand.cluster import roster
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.request import parse_node_name
from metalk8s_expand.config.settings import WRONG_ARGUMENTS
from metalk8s_expand.errors import ExpandError, InvalidField, SettingsError, UnreachableError
from metalk8s_expand.nodes.observed import infer_spec
from metalk8s_expand.parsing.suggestions import suggest
from metalk8s_expand.remote import host_facts, read_logs
from metalk8s_expand.status.node_logs import SALT, SSH, render_node_logs, sanitize_logs

FUNCTION = "metalk8s_expand_host.logs"
# Seconds that the host has, and that the SSH connection may take beside them.
HOST_S = 10.0
DEFAULT_LINES = 50
MAX_LINES = 1000


def logs(ctx: CommandContext, node: object, lines: object) -> Result:
    """Return the last lines of the logs of a node. Nothing is changed.

    A declared node needs no API server. Raises SettingsError for an unknown node, and
    UnreachableError if the host cannot be reached.
    """
    name = parse_node_name(node)
    most = arguments.parse_count("lines", lines, MAX_LINES)
    settings = ctx.declaration()
    declared = settings.nodes.get(name)
    if not (declared or ctx.minions.accepted([name]) or ctx.cluster.kube.node(name)):
        remedy = suggest(name, [*settings.nodes, *sorted(ctx.minions.accepted())])
        problem = InvalidField("node", name, "is no declared node, no Node and no minion", remedy)
        raise SettingsError(WRONG_ARGUMENTS, problems=[problem])

    def target() -> Target:
        node = declared
        if node is None:
            node_obj = ctx.cluster.kube.node(name)
            if node_obj is None:
                raise ExpandError("neither the pillar nor a Node has its address", node=name)
            node = infer_spec(node_obj)
        return roster.build_ssh_targets([node], roster.build_access(ctx.opts, settings))[0]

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
        parts = sanitize_logs(answers.get(node), lines)
        if parts is not None:
            return {"over": SALT, "parts": parts, "notes": []}
        silence = "the minion has no accepted key, or does not answer"
        if node in answers:
            silence = f"the minion answers: {orchestration_result.summarize_return(answers[node])}"
    try:
        parts = _over_ssh(node, lines, target(), ssh_timeout)
    except ExpandError as error:
        raise UnreachableError(
            "its logs can be read neither over Salt nor over SSH",
            node=node,
            problems=[f"Salt: {silence}", f"SSH: {error.summary}"],
            hint=error.hint or format_check_hint(node),
            log=error.log,
            cause=error.cause,
        ) from error
    return {"over": SSH, "parts": parts, "notes": [f"not over Salt: {silence}"]}


def _over_ssh(node: str, lines: int, target: Target, timeout: float) -> list[dict[str, Any]]:
    source = Path(read_logs.__file__).read_text(encoding="utf-8")
    request = json.dumps({"lines": lines, "node": node, "seconds": HOST_S})
    answer = run_script(target, source, request, timeout + HOST_S + 5)
    document = host_facts.answer(answer.stdout, read_logs.MARK)  # type: ignore[no-untyped-call]
    parts = sanitize_logs((document or {}).get("parts"), lines)
    if parts is None:
        raise build_no_output_error(node, "the script", answer)
    return parts
