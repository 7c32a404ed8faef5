"""Render the results of ``status`` and ``health`` for a terminal."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from metalk8s_expand.cluster.certificates.expiry import ExpirySummary
from metalk8s_expand.cluster.etcd import snapshot_policy
from metalk8s_expand.deployments.interface.traits import Adjustment, AdjustmentState, SaltenvData
from metalk8s_expand.operations.queue.rules import format_requests
from metalk8s_expand.operations.status.schema import (
    ApiServersSummary,
    ConfigurationData,
    DnsSummary,
    EtcdSummary,
    Health,
    LockSummary,
    NodesSummary,
    NodeState,
    NodeStatusData,
    OverviewData,
    PreparedHostData,
    Section,
    StatusData,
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
    Row,
    Segment,
    Style,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import (
    MessageList,
    Problem,
    label_with_node,
    load_hint,
    load_problems,
)
from metalk8s_expand.runs.reports.render import render_history
from metalk8s_expand.runs.reports.report import format_tolerance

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

AnySection = TypeVar("AnySection", bound=Section)


def render_status(
    data: StatusData,
    error: ExpandError | None,
    node_problems: Sequence[Problem],
    warnings: Sequence[Problem],
    current_run: MessageList | None,
    verbose: bool,
) -> list[Block]:
    node_names = {*data["nodes"], *data["undeclared"]}
    blocks = render_error(error) if error else []
    blocks += [render_overview(data["overview"]), _render_nodes(data)]
    etcd = data["overview"]["etcd"]
    problems = [*load_problems(etcd["problems"], etcd["problem_details"]), *node_problems]
    if problems:
        heading = build_paragraph(Segment("Problems:", "bad"))
        blocks.append(build_list_block(heading, group_messages(problems, node_names), "problems"))

    if data["certificates"]:
        blocks.append(_render_certificates(data["certificates"]))
    if current_run:
        blocks.append(build_message_block(current_run, "nodes", node_names))
    if data["queue"]:
        blocks.append(build_message_block(format_requests(data["queue"]), "requests", node_names))
    blocks.append(render_history(data["history"]))
    if data["saltenvs"]:
        blocks.append(_render_saltenvs(data["saltenvs"]))
    if verbose:
        blocks.append(_render_configuration(data["configuration"]))
    return blocks + render_warnings(warnings)


def render_health(health: Health) -> list[Block]:
    data = health.data
    blocks = [render_overview(data["overview"])]
    if data["certificates"]:
        blocks.append(_render_certificates(data["certificates"]))
    if data["prepared"]:
        blocks.append(
            build_text_block(
                Segment("Prepared, not joined yet: ", "title"), format_first_names(data["prepared"])
            )
        )
    blocks.append(render_history(data["history"]))
    blocks += render_warnings(health.warnings)
    if health.error:
        return blocks + render_error(health.error)

    blocks += render_warnings(health.untested, Segment("Not tested: ", "warn"))
    scope = format_count(data["nodes"], "declared node")
    if data["checked"] < data["nodes"]:
        scope = f"checked {data['checked']} of {scope}"
    outcome = build_text_block(Segment("Healthy: ", "good"), f"all checks passed; {scope}")
    return [*blocks, outcome]


def render_overview(overview: OverviewData) -> Block:
    rows: tuple[Row, ...] = (
        ("nodes", _describe_node_counts(overview["nodes"])),
        ("etcd", _describe_section(overview["etcd"], _describe_etcd)),
        ("API servers", _describe_section(overview["api_servers"], _describe_api_servers)),
        ("DNS", _describe_section(overview["dns"], _describe_dns)),
        ("API proxies", _describe_proxies(overview["proxies_behind"])),
        ("lock", _describe_section(overview["lock"], _describe_lock)),
    )
    return Block(header=("cluster", "state"), rows=rows, noun="rows")


def _describe_section(section: AnySection, describe: Callable[[AnySection], Segment]) -> Segment:
    if section["unknown"]:
        return Segment(f"unknown: {section['unknown']}", "warn")
    return describe(section)


def _describe_node_counts(nodes: NodesSummary) -> Segment:
    text = f"{nodes['ready']} of {nodes['total']} ready"
    role_counts = [
        f"{role} {count['ready']}/{count['total']}" for role, count in nodes["roles"].items()
    ]
    if role_counts:
        text += f" ({', '.join(role_counts)})"
    return Segment(text, "good" if nodes["ready"] == nodes["total"] else "bad")


def _describe_etcd(etcd: EtcdSummary) -> Segment:
    """Describe etcd in one line. Its problems are explained in full below the table."""
    clauses = [format_tolerance(etcd), f"leader {etcd['leader'] or 'unknown'}"]
    if etcd["db_size"] is not None:
        clauses.append(f"database {snapshot_policy.format_size(etcd['db_size'])}")
    if etcd["alarms"]:
        clauses.append(f"alarm: {', '.join(etcd['alarms'])}")
    unhealthy = [member["name"] for member in etcd["members"] if not member["healthy"]]
    if unhealthy:
        clauses.append(f"unhealthy: {', '.join(unhealthy)}")
    learners = [member["name"] for member in etcd["members"] if member["learner"]]
    if learners:
        clauses.append(f"learner: {', '.join(learners)}")
    return Segment("; ".join(clauses), "bad" if etcd["problems"] else "good")


def _describe_api_servers(servers: ApiServersSummary) -> Segment:
    if not servers["total"]:
        return Segment("no Node has the master role", "warn")
    text = f"{len(servers['answering'])} of {servers['total']} serving"
    if servers["missing"]:
        return Segment(f"{text}; not in the endpoints: {format_names(servers['missing'])}", "bad")
    return Segment(f"{text}: {format_names(servers['answering'])}", "good")


def _describe_dns(dns: DnsSummary) -> Segment:
    text = f"{dns['ready']} of {dns['wanted']} CoreDNS Pods ready"
    if dns["nodes"]:
        text += f", on {_format_node_list(dns['nodes'])}"
    if not dns["ready"]:
        return Segment(text, "bad")
    if dns["ready"] < (dns["wanted"] or 0):
        return Segment(text, "warn")
    return Segment(text, "good")


def _describe_proxies(outdated: Sequence[str]) -> Segment:
    if outdated:
        return Segment(f"update pending on {_format_node_list(outdated)}", "warn")
    return Segment("no update pending", "good")


def _format_node_list(names: Sequence[str]) -> str:
    return f"{format_count(len(names), 'node')}: {format_names(names)}"


def _describe_lock(lock: LockSummary) -> Segment:
    if not lock["held"]:
        return Segment("free")
    holder = (
        f"run {lock['run'] or '?'} ({lock['command'] or '?'})"
        f", started by {lock['user'] or '?'} on {lock['host'] or '?'}"
    )
    if lock["alive"]:
        text = f"held by {holder}, since {lock['since']},"
    else:
        text = f"stale: {holder}, is gone, so the next run takes it over;"
    return Segment(f"{text} last renewed {lock['renewed']}", "warn")


def _render_nodes(data: StatusData) -> Block:
    """Render the table of nodes. Similar nodes can share a row, and ready nodes come last."""
    prepared = data["prepared_hosts"]
    nodes: dict[str, NodeStatusData] = {**data["nodes"], **data["undeclared"]}
    cells = []
    for name in dict.fromkeys([*nodes, *prepared]):
        node_roles = nodes[name]["roles"] if name in nodes else prepared[name]["roles"]
        state = NodeState(nodes[name]["state"]) if name in nodes else NodeState.NOT_REGISTERED
        words = [state.value] if name in data["nodes"] else [state.value, "not declared"]
        if name in prepared and state is not NodeState.IN_PROGRESS:
            words.append(_describe_preparation(prepared[name]))
        label = Segment(", ".join(words), STATE_STYLES.get(state, "warn"))
        cells.append((name, (", ".join(node_roles), label)))
    cells.sort(key=lambda each: each[1][1].style == "good")
    rows = [(label, *group[0][1]) for label, group in group_rows(cells, lambda each: each)]
    return Block(header=("node", "roles", "state"), rows=tuple(rows), noun="rows")


def _describe_preparation(host: PreparedHostData) -> str:
    if not host["complete"]:
        return "partly prepared"
    return f"outdated: {host['outdated']}" if host["outdated"] else "prepared"


def _render_certificates(summaries: Mapping[str, ExpirySummary]) -> Block:
    """Render the certificates that expire first, and list the nodes with unreadable ones."""
    readable = [name for name, summary in summaries.items() if "days_left" in summary]
    readable.sort(key=lambda name: summaries[name]["days_left"])
    rows: list[Row] = []
    for name in readable[:MAX_CERTIFICATE_ROWS]:
        summary = summaries[name]
        days_left = math.floor(summary["days_left"])
        rows.append((name, summary["first"], summary["not_after"], str(days_left)))

    failures = [
        label_with_node(
            "certificates-unknown", name, load_hint(summary["unknown"], summary.get("commands"))
        )
        for name, summary in summaries.items()
        if "unknown" in summary
    ]
    entries = build_list_block(None, group_messages(failures, summaries)).entries

    if len(readable) > len(rows):
        heading = f"Certificates that expire first, among {len(readable)} nodes:"
    elif rows:
        heading = "Certificates that expire first:"
    else:
        heading = "Certificates could not be read:"
    header = ("node", "certificate", "expires", "days left")
    return Block(build_paragraph(Segment(heading, "title")), header, tuple(rows), entries, "nodes")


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


def _render_configuration(configuration: ConfigurationData) -> Block:
    """Render one line for each setting, saying where its value came from."""
    kubeconfig = configuration["kubeconfig"]
    context = f", context {kubeconfig['context']}" if kubeconfig["context"] else ""
    lines = [f"Kubeconfig: {kubeconfig['path']}{context}, from {kubeconfig['source']}"]
    for key, setting in configuration["cluster"].items():
        lines.append(f"{key}: {', '.join(setting['value'])}, from {setting['source']}")
    entries = tuple((build_paragraph(line),) for line in lines)
    return Block(entries=entries, noun="values")
