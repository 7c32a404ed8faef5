"""Implement ``check_ssh``, ``preflight`` and ``host_keys``: look at hosts, and change nothing."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.clients.ssh import key_scan
from metalk8s_expand.clients.ssh.process import run_on_all
from metalk8s_expand.clients.ssh.target import Target
from metalk8s_expand.cluster import roster
from metalk8s_expand.commands.arguments import Names
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.request import ExpandRequest
from metalk8s_expand.errors import ExpandError, UnreachableError
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight import ssh
from metalk8s_expand.preflight.hosts import run_host_preflight
from metalk8s_expand.preflight.render import render_host_keys, render_preflight, render_ssh
from metalk8s_expand.sanitize import sanitize

# How much of the output of ssh and its proxy an error shows.
OUTPUT_LINES = 5


def check_ssh(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Return which hosts answer over SSH, and the error of each other host."""
    settings, names = ExpandRequest.parse(nodes, profiles).resolve(ctx.declaration())
    targets = roster.build_ssh_targets(
        settings.chosen(names), roster.build_access(ctx.opts, settings)
    )
    reached: Result = {}
    unreachable: Result = {}
    answers = ssh.check_ssh(targets, settings.ssh_timeout, settings.ssh_parallel)
    for name, answer in answers.items():
        group = unreachable if isinstance(answer, ExpandError) else reached
        group[name] = answer.as_dict()
    data = {
        "reached": reached,
        "unreachable": unreachable,
        "warnings": roster.find_host_key_warnings(ctx.opts, settings.nodes.values()),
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
    answers = run_on_all(
        settings.chosen(names),
        lambda node: _fetch_keys(node, settings.ssh_timeout),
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


def _fetch_keys(node: NodeSpec, timeout: float) -> Result:
    # The user is needed because ssh_config may select a route by it.
    target = Target(node.name, node.ssh.host.strip("[]"), node.ssh.port, node.ssh.user)
    scan = key_scan.scan(target, timeout)
    keys = scan.keys
    if not keys:
        route = f" through {scan.proxy}" if scan.proxy else ""
        raise UnreachableError(
            f"no SSH server shows a host key at {scan.host} port {scan.port}{route}",
            node=node.name,
            problems=[sanitize(line) for line in scan.output.splitlines()[-OUTPUT_LINES:]],
            hint=f"check the address and the port: {format_command('check_ssh', node.name)}",
        )
    lines = [key.line for key in keys]
    declared = None
    if node.ssh.host_key:
        declared = "same" if node.ssh.host_key in lines else "other"
    rows = [{"type": key.kind, "key": key.line, "fingerprint": key.fingerprint} for key in keys]
    return {"host": target.host, "port": scan.port, "declared": declared, "keys": rows}
