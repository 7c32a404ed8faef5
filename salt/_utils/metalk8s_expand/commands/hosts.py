"""Implement ``check_ssh``, ``preflight`` and ``host_keys``: look at hosts, and change nothing."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.clients.ssh import host_keys as ssh_host_keys
from metalk8s_expand.clients.ssh.process import on_all
from metalk8s_expand.cluster import roster
from metalk8s_expand.commands.arguments import ExpandRequest, Names
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.domain.node.spec import Node
from metalk8s_expand.errors import ExpandError, UnreachableError, command_line
from metalk8s_expand.preflight import ssh as ssh_preflight
from metalk8s_expand.preflight.hosts import run_host_preflight
from metalk8s_expand.reports.plan import render_host_keys, render_preflight, render_ssh


def check_ssh(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Return which hosts answer over SSH, and the error of each other host."""
    settings, names = ExpandRequest.parse(nodes, profiles).resolve(ctx.declaration())
    targets = roster.ssh_targets(settings.chosen(names), roster.access_from(ctx.opts, settings))
    reached: Result = {}
    unreachable: Result = {}
    answers = ssh_preflight.check_ssh(targets, settings.ssh_timeout, settings.ssh_parallel)
    for name, answer in answers.items():
        group = unreachable if isinstance(answer, ExpandError) else reached
        group[name] = answer.as_dict()
    data = {
        "reached": reached,
        "unreachable": unreachable,
        "warnings": roster.host_key_warnings(ctx.opts, settings.nodes.values()),
        "retcode": UnreachableError.retcode if unreachable else 0,
    }
    return ctx.render(render_ssh, data)


def preflight(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Return the result of every check of the hosts."""
    settings, names = ExpandRequest.parse(nodes, profiles).resolve(ctx.settings())
    result = run_host_preflight(
        ctx.cluster, settings.chosen(names), settings, ctx.clock, ctx.progress
    )
    return ctx.render(render_preflight, result.as_dict())


def host_keys(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Return the keys that each host shows now, and whether its declared key is one of them."""
    declared, entries = ctx.written_declaration()
    settings, names = ExpandRequest.parse(nodes, profiles).resolve(declared)

    hosts: dict[str, Any] = {}
    unreachable: dict[str, Any] = {}
    answers = on_all(
        settings.chosen(names),
        lambda node: _shown(node, settings.ssh_timeout),
        settings.ssh_parallel,
    )
    for name, answer in answers.items():
        if isinstance(answer, UnreachableError):
            unreachable[name] = answer.as_dict()
        else:
            line = _line(name, entries.get(name) or {}, answer["keys"][0]["key"])
            hosts[name] = {**answer, "line": line}
    data = {
        "verified": False,
        "hosts": hosts,
        "unreachable": unreachable,
        "retcode": UnreachableError.retcode if unreachable else 0,
    }
    return ctx.render(render_host_keys, data)


def _line(name: str, entry: Mapping[str, Any], key: str) -> str:
    """Return the entry of a node with this host key as one line of the declaration."""
    # Only a command that writes YAML needs this module.
    import yaml

    whole = {**entry, "ssh": {**(entry.get("ssh") or {}), "host_key": key}}
    # Salt's pillar has ordered mappings, which YAML writes with their type.
    plain = json.loads(json.dumps(whole))
    flow = yaml.safe_dump(plain, default_flow_style=True, width=math.inf, sort_keys=False)
    return f"{yaml.safe_dump(name).splitlines()[0]}: {flow.strip()}"


def _shown(node: Node, timeout: float) -> Result:
    host = node.ssh.host.strip("[]")
    keys = ssh_host_keys.shown_keys(host, node.ssh.port, timeout)
    if not keys:
        raise UnreachableError(
            f"no SSH server shows a host key at {host} port {node.ssh.port}",
            node=node.name,
            hint=f"check the address and the port: {command_line('check_ssh', node.name)}",
        )
    lines = [key.line for key in keys]
    declared = None
    if node.ssh.host_key:
        declared = "same" if node.ssh.host_key in lines else "other"
    rows = [{"type": key.kind, "key": key.line, "fingerprint": key.fingerprint} for key in keys]
    return {"host": host, "port": node.ssh.port, "declared": declared, "keys": rows}
