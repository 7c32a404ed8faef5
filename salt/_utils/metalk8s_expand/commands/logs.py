"""Implement ``logs``: read a node's logs over Salt, or else over SSH.

The Kubernetes API may be down, so it is only asked about a node that nothing else knows.
"""

from __future__ import annotations

import json

from metalk8s_expand.cluster.config import arguments
from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE, Settings
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.hosts.undeclared_nodes import load_manifest
from metalk8s_expand.cluster.nodes.manifest import infer_spec
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.status import node_logs
from metalk8s_expand.operations.status.node_logs import LogPart, sanitize_logs
from metalk8s_expand.platform.errors import (
    ExpandError,
    InvalidField,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import Hint, to_notice
from metalk8s_expand.platform.parsing.reader import suggest
from metalk8s_expand.platform.remote import read_logs
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.ssh.client import build_ssh_hint

MINION_FUNCTION = "metalk8s_expand_host.logs"
# The script also has to start, and to send its output.
SCRIPT_TIMEOUT_S = read_logs.TIMEOUT_S + 5


def logs(ctx: CommandContext, node: object, lines: object) -> Result:
    name = arguments.parse_node_name(node)
    max_lines = arguments.parse_count("lines", lines, read_logs.MAX_READ_LINES)
    settings, _ = ctx.read_raw_declaration()
    known = {*settings.nodes, *ctx.cluster.minions().accepted()}
    if not (name in known or load_manifest(ctx.opts, name) or ctx.cluster.kube.node(name)):
        hint = suggest(name, sorted(known))
        problem = InvalidField("node", name, "is not a declared node, a Node or a minion", hint)
        raise SettingsError(INVALID_ARGUMENTS_MESSAGE, problems=[problem])

    data = node_logs.LogsData(node=name, lines=max_lines, over="salt", parts=[], notes=[])
    try:
        data["parts"] = _read_over_salt(ctx, name, max_lines)
    except UnreachableError as salt_error:
        data["over"], data["notes"] = "ssh", [f"Salt could not be used: {salt_error.message}"]
        try:
            data["parts"] = _read_over_ssh(ctx, settings, name, max_lines)
        except ExpandError as error:
            reasons = (Hint("Salt: ", salt_error.message), Hint("SSH: ", error.summary))
            raise UnreachableError(
                "cannot read its logs over Salt or SSH",
                code="logs-unavailable",
                node=name,
                problems=list(map(to_notice, reasons)),
                hint=error.hint or build_ssh_hint(name),
                log=error.log,
                cause=error.cause,
            ) from error
    return ctx.render(node_logs.render_logs, data)


def _read_over_salt(ctx: CommandContext, name: str, max_lines: int) -> list[LogPart]:
    responses = ctx.cluster.minions().run_job([name], MINION_FUNCTION, [max_lines, name])
    if name not in responses:
        raise UnreachableError("the minion has no accepted key, or does not respond")
    parts = sanitize_logs(responses[name], max_lines)
    if parts is None:
        summary = orchestration_result.summarize_return(responses[name])
        raise UnreachableError(f"the minion returned: {summary}")
    return parts


def _read_over_ssh(
    ctx: CommandContext, settings: Settings, name: str, max_lines: int
) -> list[LogPart]:
    node = settings.nodes.get(name)
    if node is None:
        # A rollback deletes the Node, and saves its manifest.
        node_obj = ctx.cluster.kube.node(name) or load_manifest(ctx.opts, name)
        if node_obj is None:
            hint = "start salt-minion on its host, or declare the node"
            raise ExpandError("neither the declaration nor a Node has its address", hint=hint)
        node = infer_spec(node_obj, settings.key_directory)
    [target] = roster.build_ssh_targets([node], roster.build_settings(ctx.opts, settings))
    request = json.dumps({"lines": max_lines, "node": name})
    timeout_s = settings.ssh_timeout + SCRIPT_TIMEOUT_S
    result = ctx.cluster.ssh().run_script(target, read_logs, request, timeout_s)
    parts = sanitize_logs((result.response or {}).get("parts"), max_lines)
    if parts is None:
        raise result.build_error()
    return parts
