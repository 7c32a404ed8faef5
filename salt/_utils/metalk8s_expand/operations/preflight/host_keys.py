"""Fetch the hosts' SSH host keys, and turn them into entries for the declaration."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import roster, unverified_hosts
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, build_command
from metalk8s_expand.platform.sanitize import escape_jinja
from metalk8s_expand.platform.ssh.client import Scan
from metalk8s_expand.platform.ssh.failures import PRINT_FINGERPRINTS

NOT_VERIFIED = (
    "NOT VERIFIED: keys with that mark come from the network, and could be forged.\n"
    "Check that each fingerprint is among those that the host's console shows for:\n"
    f"  {PRINT_FINGERPRINTS.text}\n"
)
PASTE = "Put each line below in the declaration, replacing the node's entry if it has one."

# One host in the JSON output, with the keys of docs/reference.md.
ScannedHost = Mapping[str, Any]


def scan_host(cluster: ClusterContext, node: NodeSpec, timeout: float) -> Scan:
    """Raise UnreachableError if the host presents no key."""
    target = unverified_hosts.build_scan_target(node, roster.read_ssh_options(cluster.opts))
    scan = cluster.ssh().scan_keys(target, timeout)
    if scan.keys:
        return replace(scan, host=target.host)
    reason = f": {scan.failure.message}" if scan.failure else ""
    diagnose = Hint("find the cause on the master: ", build_command("check_ssh", node.name))
    raise UnreachableError(
        f"no SSH server offers a host key at {scan.host} port {scan.port}{reason}",
        code="host-key-scan-failed",
        cause=scan.failure.cause if scan.failure else None,
        node=node.name,
        hint=scan.failure.format_hint(target) if scan.failure else diagnose,
    )


def describe_hosts(
    cluster: ClusterContext,
    settings: Settings,
    scans: Mapping[str, Scan],
    pillar_entries: Mapping[str, Any],
) -> dict[str, ScannedHost]:
    """A first key is verified if the minion vouches for it, and nothing contradicts that."""
    known_hosts = roster.build_settings(cluster.opts, settings).known_keys
    vouched = unverified_hosts.confirm(cluster, {name: s.keys[0] for name, s in scans.items()})

    def is_contradicted(node: NodeSpec, scan: Scan, lines: Sequence[str]) -> bool:
        declared = node.ssh.host_key
        expected = {declared} if declared else known_hosts.find_keys(scan.host, scan.port)
        return lines[0] in known_hosts.revoked or (bool(expected) and expected.isdisjoint(lines))

    def describe(node: NodeSpec, scan: Scan) -> ScannedHost:
        lines = [key.line for key in scan.keys]
        comparison = "same" if node.ssh.host_key in lines else "other"
        return {
            "host": scan.host,
            "port": scan.port,
            "declared": comparison if node.ssh.host_key else None,
            "verified": node.name in vouched and not is_contradicted(node, scan, lines),
            "keys": [
                {"type": key.kind, "key": key.line, "fingerprint": key.fingerprint}
                for key in scan.keys
            ],
            "line": _format_entry(node, pillar_entries.get(node.name), lines[0]),
        }

    return {name: describe(settings.nodes[name], scan) for name, scan in scans.items()}


def _format_entry(node: NodeSpec, entry: Mapping[str, Any] | None, host_key: str) -> str:
    """Return one line of YAML. An undeclared Node has no ``entry``, and gets a whole new one."""
    # Imported here so that commands which write no YAML start faster.
    import yaml

    entry = entry or {
        "roles": node.roles or [roles.NODE],
        "taints": [taint.as_dict() for taint in node.taints],
        "address": node.address,
        "ssh": asdict(node.ssh),
    }
    entry = {**entry, "ssh": {**(entry.get("ssh") or {}), "host_key": host_key}}
    # The pillar uses ordered mappings, which YAML would tag with their type.
    plain = json.loads(json.dumps(entry))
    value = yaml.safe_dump(plain, default_flow_style=True, width=math.inf, sort_keys=False)
    return escape_jinja(f"{yaml.safe_dump(node.name).splitlines()[0]}: {value.strip()}")


def format_sections(hosts: Mapping[str, ScannedHost]) -> list[str]:
    """Return paragraphs that must not be wrapped, because the operator pastes their YAML."""
    sections = []
    if new := [host for host in hosts.values() if host["declared"] != "same"]:
        warning = "" if all(host["verified"] for host in new) else NOT_VERIFIED
        lines = ["metalk8s_expand:", "  nodes:"]
        for host in new:
            mark = "verified by its minion" if host["verified"] else "not verified"
            key = f"{host['keys'][0]['fingerprint']} at {host['host']} port {host['port']}"
            lines += [f"    # {mark}: {key}", f"    {host['line']}"]
        sections += [warning + PASTE, "\n".join(lines)]
    for comparison, verdict in (
        ("other", "does NOT present its declared key; was it reinstalled?"),
        ("same", "presents its declared key"),
    ):
        if names := [name for name, host in hosts.items() if host["declared"] == comparison]:
            sections.append(f"{format_names(names)}: {verdict}")
    return sections
