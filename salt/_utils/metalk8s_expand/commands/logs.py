"""Implement ``logs``: read a node's logs over Salt, or over SSH if its minion does not respond."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from metalk8s_expand.cluster.config import arguments
from metalk8s_expand.cluster.config.arguments import parse_node_name
from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE, Settings
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.hosts.undeclared_nodes import load_manifest
from metalk8s_expand.cluster.nodes.manifest import infer_spec
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.status.node_logs import (
    LogPart,
    LogsData,
    Transport,
    render_logs,
    sanitize_logs,
)
from metalk8s_expand.platform.errors import (
    ExpandError,
    InvalidField,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import Hint, to_problem
from metalk8s_expand.platform.parsing.reader import suggest
from metalk8s_expand.platform.remote import read_logs
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.platform.ssh.client import build_ssh_hint
from metalk8s_expand.platform.ssh.target import Target

if TYPE_CHECKING:
    from metalk8s_expand.platform.ssh.client import SshClient

log = logging.getLogger(__name__)

MINION_FUNCTION = "metalk8s_expand_host.logs"
# How long ``remote/read_logs.py`` may spend reading logs on the host.
SCRIPT_TIMEOUT_S = 10.0
# Extra time for the script to start and to send its output.
SCRIPT_OVERHEAD_S = 5
MAX_LINES = 1000


def logs(ctx: CommandContext, node: object, lines: object) -> Result:
    """For a node that the pillar declares, this works even if the Kubernetes API is down."""
    name = parse_node_name(node)
    max_lines = arguments.parse_count("lines", lines, MAX_LINES)
    settings = ctx.declaration()
    _ensure_node_exists(ctx, settings, name)
    data = fetch_node_logs(
        name,
        max_lines,
        ctx.cluster.minions(),
        ctx.cluster.ssh(),
        lambda: _build_ssh_target(ctx, settings, name),
        settings.ssh_timeout,
    )
    return ctx.render(render_logs, data)


def _ensure_node_exists(ctx: CommandContext, settings: Settings, name: str) -> None:
    minions = ctx.cluster.minions()
    is_known = name in settings.nodes or minions.accepted([name]) or load_manifest(ctx.opts, name)
    # The Kubernetes API is queried last, because it may be down.
    if is_known or ctx.cluster.kube.node(name):
        return
    hint = suggest(name, sorted({*settings.nodes, *minions.accepted()}))
    problem = InvalidField("node", name, "is not a declared node, a Node or a minion", hint)
    raise SettingsError(INVALID_ARGUMENTS_MESSAGE, problems=[problem])


def _build_ssh_target(ctx: CommandContext, settings: Settings, name: str) -> Target:
    node = settings.nodes.get(name)
    if node is None:
        # A rollback deletes the Node, and saves its manifest.
        node_obj = ctx.cluster.kube.node(name) or load_manifest(ctx.opts, name)
        if node_obj is None:
            raise ExpandError(
                "neither the declaration nor a Node has its address",
                node=name,
                hint="start salt-minion on its host, or declare the node",
            )
        node = infer_spec(node_obj, settings.key_directory)
    return roster.build_ssh_targets([node], roster.build_settings(ctx.opts, settings))[0]


def fetch_node_logs(
    node: str,
    max_lines: int,
    minions: Minions,
    ssh: SshClient,
    get_ssh_target: Callable[[], Target],
    ssh_timeout_s: float,
) -> LogsData:
    """Read a node's logs over Salt. Only if that fails, get its SSH settings and try those."""
    try:
        parts = _fetch_over_salt(node, max_lines, minions)
    except UnreachableError as error:
        salt_failure = error.message
    else:
        return LogsData(
            node=node, lines=max_lines, over=Transport.SALT.value, parts=parts, notes=[]
        )

    log.debug("Cannot read the logs of %s over Salt; trying SSH", node)
    try:
        parts = _fetch_over_ssh(node, max_lines, ssh, get_ssh_target(), ssh_timeout_s)
    except ExpandError as error:
        raise UnreachableError(
            "cannot read its logs over Salt or SSH",
            code="logs-unavailable",
            node=node,
            problems=[
                to_problem(f"Salt: {salt_failure}"),
                to_problem(Hint("SSH: ", error.summary)),
            ],
            hint=error.hint or build_ssh_hint(node),
            log=error.log,
            cause=error.cause,
        ) from error
    note = f"Salt could not be used: {salt_failure}"
    return LogsData(node=node, lines=max_lines, over=Transport.SSH.value, parts=parts, notes=[note])


def _fetch_over_salt(node: str, max_lines: int, minions: Minions) -> list[LogPart]:
    responses = minions.run_job([node], MINION_FUNCTION, [max_lines, node])
    if node not in responses:
        raise UnreachableError("the minion has no accepted key, or does not respond")
    parts = sanitize_logs(responses[node], max_lines)
    if parts is None:
        summary = orchestration_result.summarize_return(responses[node])
        raise UnreachableError(f"the minion returned: {summary}")
    return parts


def _fetch_over_ssh(
    node: str, max_lines: int, ssh: SshClient, target: Target, timeout_s: float
) -> list[LogPart]:
    request = json.dumps({"lines": max_lines, "node": node, "seconds": SCRIPT_TIMEOUT_S})
    result = ssh.run_script(
        target, read_logs, request, timeout_s + SCRIPT_TIMEOUT_S + SCRIPT_OVERHEAD_S
    )
    parts = sanitize_logs((result.response or {}).get("parts"), max_lines)
    if parts is None:
        raise result.build_error()
    return parts
