"""Render ``status`` and ``health``: problems first, and details if they matter or are asked for."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.cluster.certificates.expiry import ExpirySummary, describe_unknown
from metalk8s_expand.cluster.etcd.snapshot_policy import format_size
from metalk8s_expand.operations.status.results import (
    ApiServers,
    Dns,
    EtcdSection,
    Health,
    LockSection,
    NodeState,
    Overview,
    PreparedHost,
    Status,
)
from metalk8s_expand.platform.console.formatting import (
    format_count,
    format_first_names,
    format_names,
)
from metalk8s_expand.platform.console.messages import (
    build_message_block,
    group_messages,
    group_rows,
    render_error,
    render_warnings,
)
from metalk8s_expand.platform.console.text import (
    Block,
    Segment,
    Style,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.runs.reports.render import render_history
from metalk8s_expand.runs.reports.report import format_tolerance

MAX_CERTIFICATE_ROWS = 5
STATE_STYLES: dict[NodeState, Style] = {NodeState.READY: "good", NodeState.NOT_READY: "bad"}


def render_status(status: Status, verbose: bool) -> list[Block]:
    blocks = render_error(status.error) if status.error else []
    problems = status.overview.etcd.problems
    problems += [problem for node in status.nodes.values() for problem in node.problems]
    for name, summary in status.certificates.items():
        if summary.unknown:
            problems.append(describe_unknown(name, summary.unknown))
    if problems:
        title = build_paragraph(Segment("Problems:", "bad"))
        blocks.append(build_list_block(title, group_messages(problems, status.nodes), "problems"))
    return [
        *blocks,
        *render_warnings(status.warnings),
        *_render_certificates(status.certificates, math.inf if verbose else status.warning_days),
        *(build_message_block(each, "nodes", status.nodes) for each in status.activity),
        *_render_overview(status.overview, verbose, always=("nodes", "etcd")),
        _render_nodes(status),
        render_history(status.history),
    ]


def render_configuration(
    saltenvs: Mapping[str, Mapping[str, Any]], values: Mapping[str, object]
) -> list[Block]:
    lines = []
    for name, saltenv in saltenvs.items():
        release = "known release" if saltenv["known"] else "unknown release"
        adjustments = ", ".join(f"{key} {state}" for key, state in saltenv["adjustments"].items())
        reason = f", because {saltenv['reason']}" if saltenv["reason"] else ""
        lines.append(f"Saltenv {name}: {release}; adjustments: {adjustments}{reason}")
    lines += [f"{key}: {value}" for key, value in values.items()]
    return [Block(entries=tuple((build_paragraph(line),) for line in lines), complete=True)]


def render_health(health: Health, verbose: bool) -> list[Block]:
    blocks = render_error(health.error) if health.error else []
    blocks += render_warnings(health.warnings)
    blocks += _render_overview(health.overview, verbose)
    if verbose:
        blocks += [*_render_certificates(health.certificates), render_history(health.history)]
    if health.prepared:
        title = Segment("Prepared, not joined yet: ", "title")
        blocks.append(build_text_block(title, format_first_names(health.prepared)))
    if health.error:
        return blocks
    scope = format_count(health.declared_count, "declared node")
    if health.checked_count < health.declared_count:
        scope = f"checked {health.checked_count} of {scope}"
    return [
        *blocks,
        *render_warnings(health.untested, Segment("Not tested: ", "warn")),
        build_text_block(Segment("Healthy: ", "good"), f"all checks passed; {scope}"),
    ]


def _render_overview(
    overview: Overview, verbose: bool, always: tuple[str, ...] = ()
) -> list[Block]:
    states = {
        "nodes": _describe_nodes(overview),
        "etcd": _describe_etcd(overview.etcd),
        "API servers": _describe_api_servers(overview.api_servers),
        "DNS": _describe_dns(overview.dns),
        "API proxies": _describe_proxies(overview.proxies_behind),
        "lock": _describe_lock(overview.lock),
    }
    rows = tuple(
        (label, state)
        for label, state in states.items()
        if verbose or label in always or state.style != "good"
    )
    return [Block(header=("cluster", "state"), rows=rows, noun="rows")] if rows else []


def _describe_nodes(overview: Overview) -> Segment:
    nodes = overview.nodes
    roles = ", ".join(f"{role} {each.ready}/{each.total}" for role, each in overview.roles.items())
    text = f"{nodes.ready} of {nodes.total} ready ({roles})"
    return Segment(text, "good" if nodes.ready == nodes.total else "bad")


def _describe_etcd(etcd: EtcdSection) -> Segment:
    if etcd.unknown:
        return Segment(f"unknown: {etcd.unknown}", "warn")
    data = etcd.as_dict()
    text = f"{format_tolerance(data)}; leader {data['leader'] or 'unknown'}"
    if data["db_size"] is not None:
        text += f"; database {format_size(data['db_size'])}"
    return Segment(text, "bad" if data["problems"] else "good")


def _describe_api_servers(servers: ApiServers) -> Segment:
    if servers.unknown:
        return Segment(f"unknown: {servers.unknown}", "warn")
    text = f"{len(servers.answering)} of {servers.total} serving"
    if servers.missing:
        return Segment(f"{text}; missing: {format_names(servers.missing)}", "bad")
    return Segment(text, "good" if servers.total else "warn")


def _describe_dns(dns: Dns) -> Segment:
    if dns.unknown:
        return Segment(f"unknown: {dns.unknown}", "warn")
    text = f"{dns.ready} of {dns.wanted} CoreDNS Pods ready"
    if not dns.ready:
        return Segment(text, "bad")
    style: Style = "warn" if dns.ready < (dns.wanted or 0) else "good"
    return Segment(f"{text}, on {format_names(dns.nodes)}", style)


def _describe_proxies(outdated: list[str]) -> Segment:
    if outdated:
        return Segment(f"outdated on {format_names(outdated)}; expand updates them", "warn")
    return Segment("no update pending", "good")


def _describe_lock(lock: LockSection) -> Segment:
    if lock.unknown:
        return Segment(f"unknown: {lock.unknown}", "warn")
    if not lock.held:
        return Segment("free", "good")
    holder = f"run {lock.run} ({lock.command}), started by {lock.user} on {lock.host}"
    text = f"held by {holder}" if lock.alive else f"{holder}, is gone; the next run takes over"
    return Segment(text, "warn")


def _render_nodes(status: Status) -> Block:
    cells = {}
    for name, node in status.nodes.items():
        words = [node.state.value] if node.is_declared else [node.state.value, "not declared"]
        if name in status.prepared_hosts and node.state is not NodeState.IN_PROGRESS:
            words.append(_describe_preparation(status.prepared_hosts[name]))
        state = Segment(", ".join(words), STATE_STYLES.get(node.state, "warn"))
        cells[name] = (", ".join(node.roles), state)
    for name, host in status.prepared_hosts.items():
        state = Segment(f"not declared, {_describe_preparation(host)}", "warn")
        cells.setdefault(name, (", ".join(host.roles), state))
    # A long table loses its last rows, so those are the ready nodes.
    names = sorted(cells, key=lambda name: cells[name][1].style == "good")
    groups = group_rows(names, lambda name: (name, cells[name]))
    rows = tuple((label, *cells[group[0]]) for label, group in groups)
    return Block(header=("node", "roles", "state"), rows=rows, noun="rows")


def _describe_preparation(host: PreparedHost) -> str:
    if not host.complete:
        return "partly prepared"
    return f"outdated: {host.outdated}" if host.outdated else "prepared"


def _render_certificates(
    summaries: Mapping[str, ExpirySummary], max_days: float = math.inf
) -> list[Block]:
    expiries = {name: each.expiry for name, each in summaries.items() if each.expiry}
    names = [name for name, each in expiries.items() if each.days_left < max_days]
    names.sort(key=lambda name: expiries[name].days_left)
    rows = []
    for name in names[:MAX_CERTIFICATE_ROWS]:
        purpose, not_after, days_left = expiries[name]
        rows.append((name, purpose, not_after, str(math.floor(days_left))))
    title = f"Certificates that expire first, among {format_count(len(names), 'node')}:"
    header = ("node", "certificate", "expires", "days left")
    return [Block(build_paragraph(Segment(title, "title")), header, tuple(rows))] if rows else []
