"""Draw the two diagrams of the HTML report: the timeline, and the cluster after the run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from metalk8s_expand.cluster.etcd.quorum import compute_quorum
from metalk8s_expand.platform.console.formatting import format_count, format_duration
from metalk8s_expand.platform.console.markup import Html, fold, join, print_blocks, tag
from metalk8s_expand.platform.console.text import Block, Row
from metalk8s_expand.runs.output.lines import CLUSTER, format_timer
from metalk8s_expand.runs.reports.loader import LoadedNode, LoadedReport, NodeOutcome, Span
from metalk8s_expand.runs.reports.report import READY, MemberData, NodeStateData, format_tolerance

# These keep the page of a thousand nodes short. The trace and the JSON have all of them.
MAX_LANES = 40
MAX_CARDS = 48
MAX_TICKS = 6
TICK_INTERVALS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 14400, 43200)
# A tick beyond this fraction of the axis would leave no space for its label.
LAST_TICK_POSITION = 0.94
# In degrees. Neighbors differ widely, and red is left to failures.
HUES = (180, 265, 40, 140, 210, 65, 235, 100, 290, 25, 160, 310)


def draw_timeline(report: LoadedReport) -> Html:
    nodes = [node for node in report.nodes if node.steps]
    if not nodes:
        return Html()
    duration = max(report.elapsed, *(step.end for node in nodes for step in node.steps), 1.0)
    shown = _select_lanes(nodes)
    names = dict.fromkeys(step.name for node in shown for step in node.steps)
    colors = {name: f"--hue:{HUES[index % len(HUES)]}" for index, name in enumerate(names)}

    key = [tag("li", tag("i.step", style=color), name) for name, color in colors.items()]
    lanes = [(node.name, node.steps) for node in shown]
    if report.phases:
        lanes.insert(0, (CLUSTER, report.phases))
    parts = [tag("ul.row.key.soft", *key)]
    parts += [_draw_lane(name, spans, colors, duration) for name, spans in lanes]
    parts.append(_draw_axis(duration))
    if len(shown) < len(nodes):
        remark = f"These are {len(shown)} of {len(nodes)} nodes: failed ones, and the slowest."
        parts.append(tag("p.soft", remark))
    rows = tuple(row for name, spans in lanes for row in _list_rows(name, spans))
    table = Block(header=("node", "work", "start", "duration"), rows=rows)
    return join([*parts, fold("Show the steps and their Salt states", print_blocks([table]))])


def _select_lanes(nodes: Sequence[LoadedNode]) -> list[LoadedNode]:
    failed = set([index for index, node in enumerate(nodes) if node.error][: MAX_LANES // 2])
    ranking = sorted(range(len(nodes)), key=lambda i: (i not in failed, -nodes[i].elapsed))
    return [nodes[index] for index in sorted(ranking[:MAX_LANES])]


def _draw_lane(
    name: str, spans: Sequence[Span], colors: Mapping[str, str], duration: float
) -> Html:
    def draw(selector: str, span: Span, color: str, *content: str) -> Html:
        style = f"left:{span.start / duration:.2%};width:{span.elapsed / duration:.2%};{color}"
        selector += "" if span.ok else ".failed"
        return tag(selector, *content, style=style, title=_describe_span(span))

    bars = []
    for span in spans:
        color = colors.get(span.name, "")
        kind = "step" if color else "phase"
        bars.append(draw(f"div.bar.{kind}", span, color, tag("span", _label_span(span))))
        bars += [draw("i.state.step", state, color) for state in span.states]
    track = tag("div.track", *bars, role="img", aria_label=", ".join(map(_describe_span, spans)))
    return tag("div.lane", tag("b", name), track)


def _draw_axis(duration: float) -> Html:
    fitting = (each for each in TICK_INTERVALS_S if duration / each <= MAX_TICKS)
    times = range(0, int(duration * LAST_TICK_POSITION) + 1, next(fitting, TICK_INTERVALS_S[-1]))
    ticks = (tag("span", format_timer(time), style=f"left:{time / duration:.2%}") for time in times)
    return tag("div.lane", tag("b"), tag("div.axis.soft", *ticks), aria_hidden="true")


def _list_rows(node: str, spans: Sequence[Span], prefix: str = "") -> Iterator[Row]:
    for span in spans:
        work = prefix + _label_span(span)
        yield (node, work, format_timer(span.start), format_duration(span.elapsed))
        yield from _list_rows(node, span.states, f"{span.name}: ")


def _label_span(span: Span) -> str:
    """A failure must not show in its color alone."""
    return span.name if span.ok else f"✕ {span.name}"


def _describe_span(span: Span) -> str:
    return f"{_label_span(span)} {format_duration(span.elapsed)}"


def draw_cluster(report: LoadedReport) -> Html:
    before, after = report.before, report.after
    if not before:
        return Html()
    if not after:
        return tag("p", "Its state after the run could not be read.")
    size = f"{format_count(len(after['nodes']), 'node')} after the run"
    if len(before["nodes"]) != len(after["nodes"]):
        size += f", {len(before['nodes'])} before"
    outcomes = {node.name: node.outcome for node in report.nodes}
    members = {member["name"]: member for member in after["etcd"] or ()}
    nodes = sorted(
        after["nodes"], key=lambda node: (_is_in_service(node), node["name"] not in outcomes)
    )
    cards = [
        _draw_card(node, outcomes.get(node["name"]), members.get(node["name"]))
        for node in nodes[:MAX_CARDS]
    ]
    parts = [tag("p", f"{size}. {_describe_etcd(after['etcd'])}."), tag("ul.nodes", *cards)]
    if len(nodes) > MAX_CARDS:
        parts.append(tag("p.soft", f"and {len(nodes) - MAX_CARDS} more"))
    return join(parts)


def _is_in_service(node: NodeStateData) -> bool:
    return node["state"] == READY and not node["cordoned"]


def _describe_etcd(members: Sequence[MemberData] | None) -> str:
    if members is None:
        return "etcd did not respond"
    voters = [member for member in members if not member["learner"]]
    healthy = sum(bool(member["healthy"]) for member in voters)
    needed = compute_quorum(max(len(voters), 1))
    etcd = {"voters": len(voters), "healthy": healthy, "needed": needed}
    return f"etcd has {format_tolerance({**etcd, 'failures': healthy - needed})}"


def _draw_card(node: NodeStateData, outcome: NodeOutcome | None, member: MemberData | None) -> Html:
    lines = [", ".join(node["roles"]) or "no role"]
    if member:
        role = "learner" if member["learner"] else "leader" if member["leads"] else "voter"
        health = {True: "", False: ", not healthy", None: ", health unknown"}[member["healthy"]]
        lines.append(f"etcd {role}{health}")
    state = node["state"] + (", cordoned" if node["cordoned"] else "")
    return tag(
        f"li.{outcome or ''}",
        tag("div.row", tag("b", node["name"]), tag("span.tag", outcome) if outcome else ""),
        *(tag("div.soft", line) for line in lines),
        "" if _is_in_service(node) else tag("span.tag.warn", f"⚠ {state}"),
    )
