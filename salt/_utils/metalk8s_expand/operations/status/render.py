"""Render the results of ``status`` and ``health`` for a terminal."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.certificates.expiry import ExpirySummary
from metalk8s_expand.cluster.etcd import quorum, snapshot_policy
from metalk8s_expand.deployments.interface.traits import Adjustment, AdjustmentState, SaltenvData
from metalk8s_expand.operations.queue.rules import format_requests
from metalk8s_expand.operations.status.overview import (
    Dns,
    Overview,
    Unknown,
    count_serving,
    find_largest_db_size,
    find_leader,
    list_alarms,
)
from metalk8s_expand.operations.status.results import Health, NodeState, Status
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
    Row,
    Segment,
    Style,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.platform.messages import MessageList, label_with_node
from metalk8s_expand.runs.reports.render import render_history
from metalk8s_expand.runs.reports.report import UNSTARTED_MEMBER, format_tolerance

MAX_CERTIFICATE_ROWS = 5
# Other states are styled as warnings.
STATE_STYLES: dict[NodeState, Style] = {NodeState.READY: "good", NodeState.NOT_READY: "bad"}
ADJUSTMENT_LABELS = {
    Adjustment.CONTROLLER_MANAGER: "skip the controller manager kill",
    Adjustment.COREDNS: "restart CoreDNS only once",
    Adjustment.ETCD_LEARNER: "add etcd members as learners",
    Adjustment.UNCORDON: "uncordon only after the verification",
}
# UNAVAILABLE comes last, because its reason follows.
ADJUSTMENT_VERBS = {
    AdjustmentState.APPLIES: "will",
    AdjustmentState.NOT_NEEDED: "no need to",
    AdjustmentState.UNAVAILABLE: "will not",
}


def render_status(
    status: Status, current_run: MessageList | None, configuration: Mapping[str, object]
) -> list[Block]:
    names = status.nodes
    blocks = render_error(status.error) if status.error else []
    blocks += [render_overview(status.overview), _render_nodes(status)]
    node_problems = [problem for node in status.nodes.values() for problem in node.problems]
    if problems := [*status.overview.etcd_problems, *node_problems]:
        heading = build_paragraph(Segment("Problems:", "bad"))
        blocks.append(build_list_block(heading, group_messages(problems, names), "problems"))

    if status.certificates:
        blocks.append(_render_certificates(status.certificates))
    if current_run:
        blocks.append(build_message_block(current_run, "nodes", names))
    if status.requests:
        blocks.append(build_message_block(format_requests(status.requests), "requests", names))
    blocks.append(render_history(status.history))
    if status.saltenvs:
        blocks.append(_render_saltenvs(status.saltenvs))
    if configuration:
        lines = [f"{key}: {value}" for key, value in configuration.items()]
        entries = tuple((build_paragraph(line),) for line in lines)
        blocks.append(Block(entries=entries, noun="values"))
    return blocks + render_warnings(status.warnings)


def render_health(health: Health) -> list[Block]:
    blocks = [render_overview(health.overview)]
    if health.certificates:
        blocks.append(_render_certificates(health.certificates))
    if health.prepared:
        title = Segment("Prepared, not joined yet: ", "title")
        blocks.append(build_text_block(title, format_first_names(health.prepared)))
    blocks.append(render_history(health.history))
    blocks += render_warnings(health.warnings)
    if health.error:
        return blocks + render_error(health.error)

    blocks += render_warnings(health.untested, Segment("Not tested: ", "warn"))
    scope = format_count(health.declared_count, "declared node")
    if health.checked_count < health.declared_count:
        scope = f"checked {health.checked_count} of {scope}"
    outcome = build_text_block(Segment("Healthy: ", "good"), f"all checks passed; {scope}")
    return [*blocks, outcome]


def render_overview(overview: Overview) -> Block:
    rows: tuple[Row, ...] = (
        ("nodes", _describe_node_counts(overview)),
        ("etcd", _describe_etcd(overview)),
        ("API servers", _describe_api_servers(overview)),
        ("DNS", _describe_dns(overview.dns)),
        ("API proxies", _describe_proxies(overview.proxies_behind)),
        ("lock", _describe_lock(overview)),
    )
    return Block(header=("cluster", "state"), rows=rows, noun="rows")


def _describe_unknown(section: Unknown) -> Segment:
    return Segment(f"unknown: {section.cause}", "warn")


def _describe_node_counts(overview: Overview) -> Segment:
    ready, total = count_serving(overview.nodes), len(overview.nodes)
    text = f"{ready} of {total} ready"
    if groups := overview.group_by_role():
        counts = [f"{role} {count_serving(nodes)}/{len(nodes)}" for role, nodes in groups.items()]
        text += f" ({', '.join(counts)})"
    return Segment(text, "good" if ready == total else "bad")


def _describe_etcd(overview: Overview) -> Segment:
    """Its problems are explained in full below the table."""
    members = overview.etcd
    if isinstance(members, Unknown):
        return _describe_unknown(members)
    tolerance = format_tolerance(quorum.compute_tolerance(members))
    clauses = [tolerance, f"leader {find_leader(members) or 'unknown'}"]
    if (db_size := find_largest_db_size(members)) is not None:
        clauses.append(f"database {snapshot_policy.format_size(db_size)}")
    lists = {
        "alarm": list_alarms(members),
        "unhealthy": [each.name or UNSTARTED_MEMBER for each in members if not each.healthy],
        "learner": [each.name or UNSTARTED_MEMBER for each in members if each.learner],
    }
    clauses += [f"{label}: {', '.join(names)}" for label, names in lists.items() if names]
    return Segment("; ".join(clauses), "bad" if overview.etcd_problems else "good")


def _describe_api_servers(overview: Overview) -> Segment:
    if isinstance(overview.endpoints, Unknown):
        return _describe_unknown(overview.endpoints)
    if not overview.masters:
        return Segment("no Node has the master role", "warn")
    answering, missing = overview.split_api_servers()
    text = f"{len(answering)} of {len(overview.masters)} serving"
    if missing:
        return Segment(f"{text}; not in the endpoints: {format_names(missing)}", "bad")
    return Segment(f"{text}: {format_names(answering)}", "good")


def _describe_dns(dns: Dns | Unknown) -> Segment:
    if isinstance(dns, Unknown):
        return _describe_unknown(dns)
    text = f"{dns.ready} of {dns.wanted} CoreDNS Pods ready"
    if not dns.ready:
        return Segment(text, "bad")
    text += f", on {_format_node_list(dns.nodes)}"
    return Segment(text, "warn" if dns.ready < dns.wanted else "good")


def _describe_proxies(outdated: Sequence[str]) -> Segment:
    if outdated:
        return Segment(f"update pending on {_format_node_list(outdated)}", "warn")
    return Segment("no update pending", "good")


def _format_node_list(names: Sequence[str]) -> str:
    return f"{format_count(len(names), 'node')}: {format_names(names)}"


def _describe_lock(overview: Overview) -> Segment:
    if isinstance(overview.lock, Unknown):
        return _describe_unknown(overview.lock)
    lease = overview.held_lock
    if lease is None:
        return Segment("free")
    holder = (
        f"run {lease.run or '?'} ({lease.command or '?'})"
        f", started by {lease.user or '?'} on {lease.host or '?'}"
    )
    if overview.is_holder_alive:
        text = f"held by {holder}, since {lease.acquired},"
    else:
        text = f"stale: {holder}, is gone, so the next run takes it over;"
    return Segment(f"{text} last renewed {lease.renewed}", "warn")


def _render_nodes(status: Status) -> Block:
    """Similar nodes can share a row, and ready nodes come last."""
    nodes, preparations = status.nodes, status.preparations
    cells = []
    for name in dict.fromkeys([*nodes, *preparations]):
        node_roles = (nodes.get(name) or preparations[name]).roles
        state = nodes[name].state if name in nodes else NodeState.NOT_REGISTERED
        words = [state.value] if name in status.declared else [state.value, "not declared"]
        if name in preparations and state is not NodeState.IN_PROGRESS:
            words.append(_describe_preparation(status, name))
        label = Segment(", ".join(words), STATE_STYLES.get(state, "warn"))
        cells.append((name, (", ".join(node_roles), label)))
    cells.sort(key=lambda each: each[1][1].style == "good")
    rows = [(label, *group[0][1]) for label, group in group_rows(cells, lambda each: each)]
    return Block(header=("node", "roles", "state"), rows=tuple(rows), noun="rows")


def _describe_preparation(status: Status, name: str) -> str:
    if not status.preparations[name].is_complete:
        return "partly prepared"
    gap = status.explain_gap(name)
    return f"outdated: {gap}" if gap else "prepared"


def _render_certificates(summaries: Mapping[str, ExpirySummary]) -> Block:
    """Render the certificates that expire first, and list the nodes with unreadable ones."""
    readable = [(name, summary.first) for name, summary in summaries.items() if summary.first]
    readable.sort(key=lambda each: each[1].days_left)
    rows = tuple(
        (name, first.purpose, first.not_after, str(math.floor(first.days_left)))
        for name, first in readable[:MAX_CERTIFICATE_ROWS]
    )
    failures = [
        label_with_node("certificates-unknown", name, summary.unknown)
        for name, summary in summaries.items()
        if summary.unknown
    ]
    entries = build_list_block(None, group_messages(failures, summaries)).entries

    if len(readable) > len(rows):
        heading = f"Certificates that expire first, among {len(readable)} nodes:"
    elif rows:
        heading = "Certificates that expire first:"
    else:
        heading = "Certificates could not be read:"
    header = ("node", "certificate", "expires", "days left")
    return Block(build_paragraph(Segment(heading, "title")), header, rows, entries, "nodes")


def _render_saltenvs(saltenvs: Mapping[str, SaltenvData]) -> Block:
    entries = []
    for name, saltenv in saltenvs.items():
        release = "known release" if saltenv["known"] else Segment("unknown release", "warn")
        adjustments = Segment(_format_adjustments(saltenv), "warn" if saltenv["reason"] else "")
        prefix = f"- {name}: MetalK8s {saltenv['version']}, "
        entries.append((build_paragraph(prefix, release, "; ", adjustments),))
    heading = build_paragraph(
        Segment("Saltenvs, and how expand adjusts their deployment:", "title")
    )
    return Block(heading, entries=tuple(entries), complete=True)


def _format_adjustments(saltenv: SaltenvData) -> str:
    states = saltenv["adjustments"]
    clauses = []
    for state, verb in ADJUSTMENT_VERBS.items():
        labels = [label for name, label in ADJUSTMENT_LABELS.items() if states[name] == state]
        if labels:
            clauses.append(f"{verb}: {', '.join(labels)}")
    text = "; ".join(clauses) or "adjustments unknown"
    return f"{text}, because {saltenv['reason']}" if saltenv["reason"] else text
