"""The read-only commands ``check_ssh``, ``preflight`` and ``host_keys``.

They examine the hosts of declared nodes. ``check_ssh`` and ``host_keys`` also accept the name of an
undeclared Node, because a removal logs in to its host too.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Literal, TypeVar

from metalk8s_expand.cluster.config.arguments import Names, is_glob
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.config.sources import describe_empty_declaration
from metalk8s_expand.cluster.hosts import roster, undeclared_nodes, unverified_hosts
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.operations.preflight import ssh
from metalk8s_expand.operations.preflight.findings import ReachableHostData, ScannedHostData
from metalk8s_expand.operations.preflight.hosts import run_host_preflight
from metalk8s_expand.operations.preflight.render import (
    render_host_keys,
    render_preflight,
    render_ssh,
)
from metalk8s_expand.platform.console.salt_output import adapt_text
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.messages import (
    Hint,
    build_command,
    serialize_details,
    serialize_texts,
)
from metalk8s_expand.platform.sanitize import escape_jinja
from metalk8s_expand.platform.ssh import client
from metalk8s_expand.platform.ssh.process import run_on_all
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)

T = TypeVar("T")


def check_ssh(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Check that salt-ssh will work on each host, and report the cause where it will not."""
    settings, names = _select_hosts(ctx, ExpandRequest.parse(nodes, profiles), ctx.declaration())
    shared = roster.build_settings(ctx.opts, settings)

    def log_in(hosts: Sequence[NodeSpec]) -> Mapping[str, ReachableHostData | ExpandError]:
        targets = roster.build_ssh_targets(hosts, shared)
        return ssh.check_ssh(
            ctx.cluster.ssh(), targets, settings.ssh_timeout, settings.ssh_parallel
        )

    # The logins may add keys to known_hosts, so look at it first.
    warnings = unverified_hosts.find_warnings(ctx.opts, settings, settings.select_nodes(names))
    if not settings.nodes:
        warnings.append(describe_empty_declaration(ctx.opts))
    results = dict(log_in(settings.select_nodes(names)))
    failures = {
        name: (settings.nodes[name], result.cause)
        for name, result in results.items()
        if isinstance(result, ExpandError)
    }
    if vouched := unverified_hosts.learn(ctx.cluster, settings, failures):
        results |= log_in(settings.select_nodes(vouched))
    reached, unreachable = _split_results(results)
    data = {
        "reached": reached,
        "warnings": serialize_texts(warnings),
        "warning_details": serialize_details(warnings),
        **_serialize_errors(unreachable),
    }
    return ctx.render(lambda _: render_ssh(reached, unreachable, warnings), data)


def preflight(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Check whether the selected hosts are fit to become nodes, and report every problem found."""
    settings, names = ExpandRequest.parse(nodes, profiles).resolve(ctx.settings())
    result = run_host_preflight(
        ctx.cluster, settings.select_nodes(names), settings, ctx.clock, ctx.progress
    )
    return ctx.render(lambda _: render_preflight(result), result.as_dict())


def host_keys(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Fetch each host's SSH host keys and compare them with the key in the pillar, if any."""
    declaration, pillar_entries = ctx.read_raw_declaration()
    settings, names = _select_hosts(ctx, ExpandRequest.parse(nodes, profiles), declaration)

    selected = settings.select_nodes(names)
    scan = partial(_scan_host, ctx, settings.ssh_timeout)
    scans, unreachable = _split_results(run_on_all(selected, scan, settings.ssh_parallel))
    verified = _select_verified(ctx, settings, scans)
    hosts = {
        name: _describe_host(settings.nodes[name], pillar_entries.get(name), each, name in verified)
        for name, each in scans.items()
    }
    is_verified = bool(scans) and verified == scans.keys()
    data = {"verified": is_verified, "hosts": hosts, **_serialize_errors(unreachable)}
    text = (
        render_host_keys(hosts, unreachable)
        if settings.nodes
        else describe_empty_declaration(ctx.opts).text
    )
    return ctx.render(lambda _: escape_jinja(adapt_text(text)), data)


def _split_results(
    results: Mapping[str, T | ExpandError],
) -> tuple[dict[str, T], dict[str, ExpandError]]:
    values = {name: each for name, each in results.items() if not isinstance(each, ExpandError)}
    errors = {name: each for name, each in results.items() if isinstance(each, ExpandError)}
    return values, errors


def _serialize_errors(errors: Mapping[str, ExpandError]) -> Result:
    return {
        "unreachable": {name: error.as_dict() for name, error in errors.items()},
        "retcode": UnreachableError.retcode if errors else 0,
    }


def _select_verified(
    ctx: CommandContext, settings: Settings, scans: Mapping[str, client.Scan]
) -> set[str]:
    """Return the hosts whose minion vouches for their first key, if nothing contradicts that."""
    known_hosts = roster.build_settings(ctx.opts, settings).known_keys

    def is_contradicted(name: str) -> bool:
        scan = scans[name]
        lines = [key.line for key in scan.keys]
        if lines[0] in known_hosts.revoked:
            return True
        if declared := settings.nodes[name].ssh.host_key:
            return declared not in lines
        known = known_hosts.find_keys(scan.host, scan.port)
        return bool(known) and known.isdisjoint(lines)

    presented = {name: scan.keys[0] for name, scan in scans.items()}
    confirmed = unverified_hosts.confirm(ctx.cluster, presented)
    return {name for name in confirmed if not is_contradicted(name)}


def _select_hosts(
    ctx: CommandContext, request: ExpandRequest, declared: Settings
) -> tuple[Settings, tuple[str, ...] | None]:
    """Resolve a request that may name undeclared Nodes. Only those need the Kubernetes API."""
    names = request.selection.nodes or ()
    undeclared = [name for name in names if name not in declared.nodes and not is_glob(name)]
    if undeclared:
        try:
            found = undeclared_nodes.find_nodes(ctx.cluster, declared, undeclared)
        except ExpandError as error:
            # The names are reported as undeclared below. Declaring them works without the API.
            log.warning("cannot read the undeclared Nodes: %s", error)
        else:
            declared = replace(declared, nodes={**declared.nodes, **found})
    return request.resolve(declared)


def _build_pillar_entry(node: NodeSpec) -> dict[str, Any]:
    """Return the pillar entry that declares an existing node."""
    return {
        "roles": node.roles or [roles.NODE],
        "taints": [taint.as_dict() for taint in node.taints],
        "address": node.address,
        "ssh": asdict(node.ssh),
    }


def _scan_host(ctx: CommandContext, timeout: float, node: NodeSpec) -> client.Scan:
    """Raise UnreachableError if the host presents no key."""
    target = unverified_hosts.build_scan_target(node, roster.read_ssh_options(ctx.opts))
    scan = ctx.cluster.ssh().scan_keys(target, timeout)
    if not scan.keys:
        raise _build_scan_error(target, scan)
    return replace(scan, host=target.host)


def _describe_host(
    node: NodeSpec, pillar_entry: Mapping[str, Any] | None, scan: client.Scan, is_verified: bool
) -> ScannedHostData:
    keys = scan.keys
    declared: Literal["same", "other"] | None = None
    if node.ssh.host_key:
        declared = "same" if any(key.line == node.ssh.host_key for key in keys) else "other"
    entry = pillar_entry or _build_pillar_entry(node)
    return {
        "host": scan.host,
        "port": scan.port,
        "declared": declared,
        "verified": is_verified,
        "keys": [
            {"type": key.kind, "key": key.line, "fingerprint": key.fingerprint} for key in keys
        ],
        "line": _format_pillar_entry(node.name, entry, keys[0].line),
    }


def _build_scan_error(target: Target, scan: client.Scan) -> UnreachableError:
    message = f"no SSH server offers a host key at {scan.host} port {scan.port}"
    failure = scan.failure
    if failure:
        message += f": {failure.message}"
    diagnose = Hint("find the cause on the master: ", build_command("check_ssh", target.name))
    return UnreachableError(
        message,
        code="host-key-scan-failed",
        cause=failure.cause if failure else None,
        node=target.name,
        hint=failure.format_hint(target) if failure else diagnose,
    )


def _format_pillar_entry(name: str, entry: Mapping[str, Any], host_key: str) -> str:
    """Return a node's pillar entry, with the host key filled in, as one line of YAML."""
    # Imported here so that commands which write no YAML start faster.
    import yaml

    ssh_options = {**(entry.get("ssh") or {}), "host_key": host_key}
    # The pillar uses ordered mappings, which YAML would tag with their type.
    plain_entry = json.loads(json.dumps({**entry, "ssh": ssh_options}))
    value = yaml.safe_dump(plain_entry, default_flow_style=True, width=math.inf, sort_keys=False)
    quoted_name = yaml.safe_dump(name).splitlines()[0]
    return escape_jinja(f"{quoted_name}: {value.strip()}")
