"""Render the results of ``status`` and ``health``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from metalk8s_expand.console.error_text import render_error
from metalk8s_expand.console.formatting import format_count
from metalk8s_expand.console.grouping import (
    build_message_block,
    group_messages,
    group_rows,
    render_warnings,
)
from metalk8s_expand.console.names import format_names
from metalk8s_expand.console.text import (
    Block,
    Row,
    Segment,
    Style,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.etcd.snapshots import snapshot_policy
from metalk8s_expand.expansion.queue.rules import format_requests
from metalk8s_expand.runs.reports.cluster_state import NOT_READY, READY, format_tolerance
from metalk8s_expand.runs.reports.history import render_history

Object = Mapping[str, Any]


# So many certificates are shown, those that end first.
CERTIFICATES = 5


def render_overview(overview: Object) -> Block:
    """Return the table of ``Overview.as_dict()``."""

    def known(key: str, describe: Callable[[Object], Segment]) -> Segment:
        cause = overview[key]["unknown"]
        return Segment(f"unknown: {cause}", "warn") if cause else describe(overview[key])

    proxies = Segment("no node is known to be behind", "good")
    if behind := overview["proxies_behind"]:
        proxies = Segment(
            f"behind on {format_count(len(behind), 'node')}: {format_names(behind)}", "warn"
        )
    rows: list[Row] = [
        ("nodes", _node_counts(overview["nodes"])),
        ("etcd", known("etcd", _etcd)),
        ("API servers", known("api_servers", _api_servers)),
        ("DNS", known("dns", _dns)),
        ("API proxies", proxies),
        ("lock", known("lock", _lock)),
    ]
    return Block(header=("cluster", "state"), rows=tuple(rows), noun="rows")


def _node_counts(part: Object) -> Segment:
    every = f"{part['ready']} of {part['total']} ready"
    by_role = [f"{role} {row['ready']} of {row['total']}" for role, row in part["roles"].items()]
    text = f"{every}: {', '.join(by_role)}" if by_role else every
    return Segment(text, "good" if part["ready"] == part["total"] else "bad")


def _etcd(part: Object) -> Segment:
    """Return the state of etcd. The list of problems has the sentences about them."""
    texts = [format_tolerance(part), f"leader {part['leader'] or 'unknown'}"]
    if part["db_size"] is not None:
        texts.append(f"database {snapshot_policy.format_size(part['db_size'])}")
    ill = [member["name"] for member in part["members"] if member["healthy"] is not True]
    learners = [member["name"] for member in part["members"] if member["learner"]]
    for title, names in (("alarm", part["alarms"]), ("not healthy", ill), ("learner", learners)):
        if names:
            texts.append(f"{title}: {', '.join(names)}")
    return Segment("; ".join(texts), "bad" if part["problems"] else "good")


def _api_servers(part: Object) -> Segment:
    if not part["total"]:
        return Segment("no Node has the role master", "warn")
    text = f"{len(part['answering'])} of {part['total']} answer"
    if part["missing"]:
        return Segment(f"{text}; not in the endpoints: {format_names(part['missing'])}", "bad")
    return Segment(f"{text}: {format_names(part['answering'])}", "good")


def _dns(part: Object) -> Segment:
    text = f"{part['ready']} of {part['wanted']} CoreDNS Pods ready"
    if part["nodes"]:
        text += f", on {format_count(len(part['nodes']), 'node')}: {format_names(part['nodes'])}"
    if part["ready"] and part["ready"] >= part["wanted"]:
        return Segment(text, "good")
    return Segment(text, "warn" if part["ready"] else "bad")


def _lock(part: Object) -> Segment:
    if not part["held"]:
        return Segment("free")
    run = f"run {part['run'] or '?'} ({part['command'] or '?'}) of {part['user'] or '?'}"
    place = f"on {part['host'] or '?'}"
    if not part["alive"]:
        text = f"left by {run} {place}, which was killed; the next run takes it over"
        return Segment(f"{text}; last renewed {part['renewed']}", "warn")
    since = f"since {part['since']}, last renewed {part['renewed']}"
    return Segment(f"held by {run} {place}, {since}", "warn")


def render_status(data: Object, active: str) -> list[Block]:
    """Return the document for the result of ``status``, with the text of the active run."""
    known = [*data["nodes"], *data["undeclared"]]
    blocks = [render_overview(data["overview"]), _nodes(data)]
    problems = [*data["overview"]["etcd"]["problems"]]
    for item in (*data["nodes"].values(), *data["undeclared"].values()):
        problems += item["problems"]
    if problems:
        texts = group_messages(problems, known)
        blocks.append(
            build_list_block(build_paragraph(Segment("Problems:", "bad")), texts, "problems")
        )
    if data["certificates"]:
        blocks.append(render_certificates(data["certificates"]))
    if active:
        blocks.append(build_message_block(active, "nodes", known))
    if data["queue"]:
        blocks.append(build_message_block(format_requests(data["queue"]), "requests", known))
    blocks.append(render_history(data["history"]))
    # One line for each value of the configuration, with its source, and one for each problem.
    configuration = data["configuration"]
    kubeconfig = configuration["kubeconfig"]
    context = f", context {kubeconfig['context']}" if kubeconfig["context"] else ""
    lines = [f"Kubeconfig: {kubeconfig['path']}{context}, from {kubeconfig['source']}"]
    for key, item in configuration["cluster"].items():
        lines.append(f"{key}: {', '.join(item['value'])}, from {item['source']}")
    lines += [f"- {problem}" for problem in configuration["problems"]]
    entries = tuple((build_paragraph(line),) for line in lines)
    return [*blocks, Block(entries=entries, noun="values")]


def _nodes(data: Object) -> Block:
    """Return one row for each node, or for those of the same state; ready nodes come last."""
    states = [
        (name, (", ".join(item["roles"]), item["state"] + note))
        for part, note in (("nodes", ""), ("undeclared", ", not declared"))
        for name, item in data[part].items()
    ]
    states.sort(key=lambda row: row[1][1].startswith(READY))
    rows: list[Row] = []
    for names, equal in group_rows(states, lambda row: row):
        own_roles, state = equal[0][1]
        style: Style = "bad" if state.startswith(NOT_READY) else "warn"
        rows.append(
            (names, own_roles, Segment(state, "good" if state.startswith(READY) else style))
        )
    return Block(header=("node", "roles", "state"), rows=tuple(rows), noun="rows")


def render_certificates(rows: Mapping[str, Object]) -> Block:
    """Return the certificates that end first, and the nodes whose certificates are unknown."""
    known = [(name, row) for name, row in rows.items() if "days_left" in row]
    known.sort(key=lambda item: float(item[1]["days_left"]))
    cells: list[Row] = [
        (name, row["first"], row["not_after"], str(row["days_left"]))
        for name, row in known[:CERTIFICATES]
    ]
    unknown = [f"{name}: {row['unknown']}" for name, row in rows.items() if "unknown" in row]
    entries = build_list_block(None, group_messages(unknown, rows)).entries
    more = len(known) - len(cells)
    title = "Certificates that end first:" if cells else "Certificates are unknown:"
    if more:
        title = f"Certificates that end first, of {len(known)} nodes:"
    header = ("node", "certificate", "ends on", "days left")
    return Block(build_paragraph(Segment(title, "title")), header, tuple(cells), entries, "nodes")


def render_health(data: Object) -> list[Block]:
    """Return the document for the result of ``health``. The verdict comes last."""
    blocks = [render_overview(data["overview"])]
    if data["certificates"]:
        blocks.append(render_certificates(data["certificates"]))
    blocks.append(render_history(data["history"]))
    blocks += render_warnings(data["warnings"])
    if data.get("error"):
        return blocks + render_error(data["error"])
    blocks += render_warnings(data["untested"], Segment("Not tested: ", "warn"))
    checked = format_count(data["nodes"], "declared node")
    if data["checked"] < data["nodes"]:
        checked = f"checked {data['checked']} of {checked}"
    blocks.append(
        build_text_block(Segment("Healthy: ", "good"), f"no check found a problem; {checked}")
    )
    return blocks
