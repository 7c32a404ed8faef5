"""Draw the two diagrams of the HTML report: the cluster before and after, and the timeline."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.console.formatting import format_count, format_duration
from metalk8s_expand.platform.console.markup import Html, fold, join, print_blocks, tag
from metalk8s_expand.platform.console.text import Block, build_paragraph
from metalk8s_expand.runs.reports.loader import LoadedNode, LoadedReport, NodeOutcome, Span
from metalk8s_expand.runs.reports.report import (
    READY,
    ClusterStateData,
    MemberData,
    NodeStateData,
    format_tolerance,
    measure_tolerance,
)
from metalk8s_expand.runs.reports.timeline import find_critical_path

# Every outcome has a symbol, so that the page does not rely on color alone.
SYMBOLS = {
    NodeOutcome.FAILED: "✕",
    NodeOutcome.STOPPED: "■",
    NodeOutcome.SKIPPED: "…",
    NodeOutcome.PREPARED: "○",
    NodeOutcome.ADDED: "+",
    NodeOutcome.CHANGED: "~",
    NodeOutcome.REMOVED: "\N{MINUS SIGN}",
    NodeOutcome.UNCHANGED: "=",
}
_INTERRUPTED = (NodeOutcome.FAILED, NodeOutcome.STOPPED)
# A node is drawn under the first heading that has one of its roles.
TIERS = {
    "Control plane": {roles.BOOTSTRAP, roles.MASTER, roles.ETCD},
    "Infra": {roles.INFRA},
    "Workers": {roles.NODE},
}
OTHER_TIER = "Other nodes"
# A larger tier is drawn as one dot per node, with cards for only a few failed nodes.
MAX_CARDS = 24
MAX_FAILED_CARDS = 6

# With more nodes than this, only a few of each notable kind get a lane in the timeline.
MAX_LANES = 40
MAX_LANES_OF_A_KIND = 7
MAX_CRITICAL_ROWS = 20
CHART_COLUMNS = 120
# The stylesheet's colors, which steps get in the order of their first appearance.
STEP_COLORS = ("gray", "blue", "teal", "amber", "violet", "green", "pink")
TICK_INTERVALS_S = (0.5, 2, 5, 10, 15, 30, 60, 120, 300, 900, 1800, 3600, 14400, 43200)
MAX_TICKS = 6
# A tick beyond this fraction of the axis would leave no space for its label.
LAST_TICK_POSITION = 0.94


def draw_cluster(report: LoadedReport) -> Html:
    before, after = report.before, report.after
    if not before:
        return Html()
    old = {node["name"]: node for node in before["nodes"]}
    new = {node["name"]: node for node in (after or before)["nodes"]}
    # Show what happened to each Node object, which can differ from what the run intended.
    intended = {node.name: node.outcome for node in report.nodes}
    outcomes = {}
    for name in sorted({*old, *new}):
        outcome = intended.get(name, NodeOutcome.UNCHANGED)
        if name not in new:
            outcome = NodeOutcome.REMOVED
        elif name not in old and outcome not in _INTERRUPTED:
            outcome = NodeOutcome.ADDED
        elif outcome in (NodeOutcome.REMOVED, NodeOutcome.SKIPPED):
            outcome = NodeOutcome.UNCHANGED
        outcomes[name] = outcome

    members = _describe_members(after or before)
    if after and old == new and _describe_members(before) == members:
        panels = [_draw_panel("Before and after", after, outcomes)]
    else:
        panels = [
            _draw_panel("Before", before, {name: outcomes[name] for name in old.keys() - new})
        ]
        unknown = tag("p.soft", "The state after the run could not be read.")
        panels.append(_draw_panel("After", after, outcomes) if after else unknown)

    order = list(NodeOutcome).index
    rows = []
    for name in sorted(outcomes, key=lambda name: order(outcomes[name])):
        node = new.get(name) or old[name]
        lists = (", ".join(each) or "none" for each in (node["roles"], node["taints"]))
        states = _format_state(old.get(name)), _format_state(new.get(name)) if after else "unknown"
        rows.append((name, outcomes[name].value, *lists, members.get(name, "no member"), *states))
    header = ("node", "result", "roles", "taints", "etcd", "before", "after")
    key = [
        tag("li", tag(f"i.dot.{each}"), each) for each in sorted({*outcomes.values()}, key=order)
    ]
    key += [tag("li", each) for each in ("★ etcd leader", "● voter", "◌ learner")]
    return join(
        [
            tag("div.panels", *panels),
            tag("ul.row.key.soft", *key),
            fold("Show as a table", print_blocks([Block(header=header, rows=tuple(rows))])),
        ]
    )


def _draw_panel(title: str, state: ClusterStateData, outcomes: Mapping[str, NodeOutcome]) -> Html:
    members = _describe_members(state)
    etcd = [tag("p", "etcd did not respond.")]
    if state["etcd"] is not None:
        etcd = [*map(_draw_member, state["etcd"])]
        etcd.append(tag("p", f"etcd: {format_tolerance(measure_tolerance(state))}"))
    parts = [_draw_heading("h3", title, state["nodes"]), tag("div.etcd", *etcd)]

    tiers: dict[str, list[tuple[NodeStateData, NodeOutcome]]] = {
        t: [] for t in (*TIERS, OTHER_TIER)
    }
    for node in state["nodes"]:
        tier = next((tier for tier in TIERS if TIERS[tier].intersection(node["roles"])), OTHER_TIER)
        tiers[tier].append((node, outcomes.get(node["name"], NodeOutcome.UNCHANGED)))
    for tier, nodes in tiers.items():
        if nodes:
            parts.append(_draw_heading("h4.soft", tier, nodes))
        carded = nodes
        if len(nodes) > MAX_CARDS:
            parts.append(_draw_dots(nodes))
            carded = [each for each in nodes if each[1] in _INTERRUPTED][:MAX_FAILED_CARDS]
        if carded:
            parts.append(tag("ul.nodes", *(_draw_card(*each, members) for each in carded)))
    return tag("div.panel", *parts)


def _draw_heading(selector: str, title: str, nodes: Sequence[object]) -> Html:
    return tag(selector, title, tag("span", format_count(len(nodes), "node")))


def _draw_member(member: MemberData) -> Html:
    label = f"{member['name']}: {_describe_member(member)}"
    selector = f"i.member{'.learner' * member['learner']}"
    if not member["healthy"]:
        return tag(f"{selector}.failed", "✕", role="img", title=label)
    return tag(selector, "★" * member["leads"], role="img", title=label)


def _draw_dots(nodes: Sequence[tuple[NodeStateData, NodeOutcome]]) -> Html:
    counts = Counter(outcome.value for _, outcome in nodes).most_common()
    counts.append(("not ready", sum(node["state"] != READY for node, _ in nodes)))
    summary = ", ".join(f"{count} {label}" for label, count in counts if count)
    dots = (
        tag(f"i.dot.{outcome}{'.hollow' * (node['state'] != READY)}", title=node["name"])
        for node, outcome in nodes
    )
    return join([tag("div.dots", *dots, role="img", aria_label=summary), tag("p.soft", summary)])


def _draw_card(node: NodeStateData, outcome: NodeOutcome, members: Mapping[str, str]) -> Html:
    lines = [", ".join(node["roles"]) or "no role"]
    taints = [
        t.removeprefix(roles.LABEL_PREFIX).removesuffix(":NoSchedule") for t in node["taints"]
    ]
    if taints:
        lines.append(f"taints: {', '.join(taints)}")
    if node["name"] in members:
        lines.append(f"etcd: {members[node['name']]}")
    state = _format_state(node)
    return tag(
        f"li.{outcome}",
        tag("b", node["name"]),
        "" if outcome is NodeOutcome.UNCHANGED else _draw_outcome(outcome),
        *(tag("div.soft", line) for line in lines),
        "" if state == READY else tag("span.tag.warn", f"⚠ {state}"),
    )


def _draw_outcome(outcome: NodeOutcome) -> Html:
    return tag(f"span.tag.{outcome}", f"{SYMBOLS[outcome]} {outcome}")


def _format_state(node: NodeStateData | None) -> str:
    return node["state"] + ", cordoned" * node["cordoned"] if node else "absent"


def _describe_members(state: ClusterStateData) -> dict[str, str]:
    return {member["name"]: _describe_member(member) for member in state["etcd"] or ()}


def _describe_member(member: MemberData) -> str:
    role = "learner" if member["learner"] else "leader" if member["leads"] else "voter"
    return role + {True: "", False: ", not healthy", None: ", health unknown"}[member["healthy"]]


def draw_timeline(report: LoadedReport) -> Html:
    steps = report.steps
    if not steps:
        return Html()
    names = dict.fromkeys(step.name for step in steps)
    colors = {name: STEP_COLORS[index % len(STEP_COLORS)] for index, name in enumerate(names)}
    path = find_critical_path(report)
    chart = _Chart(max(report.elapsed, path[-1].end) or 1.0, colors, set(path))

    key = [tag("li", tag(f"i.swatch.{color}"), name) for name, color in colors.items()]
    key.append(tag("li", tag("i.swatch.phase"), "cluster-wide phase"))
    key.append(tag("li", tag("i.swatch.critical"), "critical path"))
    parts = [tag("ul.row.key.soft", *key)]
    nodes = [node for node in report.nodes if node.steps]
    if len(nodes) > MAX_LANES:
        nodes = _select_notable_nodes(nodes, path)
        remark = f"These are {len(nodes)} of {len(report.nodes)} nodes: some that failed, were on"
        remark += " the critical path, or took longest."
        parts += [chart.draw_activity(steps), chart.draw_axis(), tag("p.soft", remark)]
    if report.phases:
        parts.append(chart.draw_lane("cluster", report.phases))
    parts += [chart.draw_lane(node.name, node.steps, node.outcome) for node in nodes]
    parts.append(chart.draw_axis())

    states = [state for node in nodes for step in node.steps for state in step.states]
    if states:
        parts.append(fold("Show the Salt states", chart.print_table("Salt states", states)))
    parts.append(chart.print_table("Cluster-wide phases", report.phases))
    title = "Critical path: the work that determined the duration of the run"
    parts.append(chart.print_table(title, path[-MAX_CRITICAL_ROWS:]))
    return join(parts)


def _select_notable_nodes(nodes: Sequence[LoadedNode], path: Sequence[Span]) -> list[LoadedNode]:
    slowest = sorted(nodes, key=lambda node: -sum(step.elapsed for step in node.steps))
    kinds = (
        [node.name for node in nodes if node.outcome in _INTERRUPTED],
        list(dict.fromkeys(span.node for span in reversed(path))),
        [node.name for node in slowest],
    )
    selected = {name for names in kinds for name in names[:MAX_LANES_OF_A_KIND]}
    return [node for node in nodes if node.name in selected]


@dataclass(frozen=True)
class _Chart:
    """Draws rows that share one time axis."""

    duration: float
    # By the name of the step.
    colors: Mapping[str, str]
    critical: set[Span]

    def draw_lane(
        self, name: str, spans: Sequence[Span], outcome: NodeOutcome | None = None
    ) -> Html:
        bars = []
        for span in spans:
            color = self.colors[span.name] if span.node else "phase"
            selector = f"div.bar.{color}{'.critical' * (span in self.critical)}"
            bars.append(self._draw_span(selector, span, tag("span", _label_span(span))))
            bars += [self._draw_span("i.state", state) for state in span.states]
        label = ", ".join(f"{_label_span(span)} {format_duration(span.elapsed)}" for span in spans)
        return tag(
            "div.lane",
            tag("b", f"{name} ", _draw_outcome(outcome) if outcome else ""),
            tag("div.track", *bars, role="img", aria_label=f"{name}: {label}"),
            tag("span.soft", format_duration(max(span.end for span in spans)) if outcome else ""),
        )

    def draw_axis(self) -> Html:
        fitting = (each for each in TICK_INTERVALS_S if self.duration / each <= MAX_TICKS)
        interval = next(fitting, TICK_INTERVALS_S[-1])
        count = int(self.duration * LAST_TICK_POSITION / interval) + 1
        ticks = (
            tag("span", _format_offset(time), style=f"left:{self._format_share(time)}")
            for time in (index * interval for index in range(count))
        )
        return tag("div.lane", tag("b"), tag("div.axis.soft", *ticks), aria_hidden="true")

    def draw_activity(self, steps: Sequence[Span]) -> Html:
        """Draw how many nodes were in each step over time, as stacked columns."""
        # Omit the first step. It checks all hosts at once, which would dwarf everything after it.
        steps = [step for step in steps if step.name != steps[0].name] or steps
        times = ((index + 0.5) * self.duration / CHART_COLUMNS for index in range(CHART_COLUMNS))
        samples = [Counter(s.name for s in steps if s.start <= time < s.end) for time in times]
        peak = max(sample.total() for sample in samples) or 1
        columns = []
        for sample in samples:
            bands = (
                tag(f"i.{color}", style=f"height:{sample[name] / peak:.0%}")
                for name, color in self.colors.items()
                if sample[name]
            )
            columns.append(tag("div", *bands))
        label = f"nodes in progress, at most {peak}"
        activity = tag("div.activity", *columns, role="img", aria_label=label)
        return tag("div.lane", tag("b", label), activity)

    def print_table(self, title: str, spans: Iterable[Span]) -> Html:
        header = ("node", "work", "start", "duration", "share of the run")
        rows = tuple(
            (
                span.node or "cluster",
                _label_span(span),
                _format_offset(span.start),
                format_duration(span.elapsed),
                f"{span.elapsed / self.duration:.0%}",
            )
            for span in spans
        )
        return print_blocks([Block(build_paragraph(title), header, rows)] if rows else [])

    def _draw_span(self, selector: str, span: Span, *content: str) -> Html:
        style = f"left:{self._format_share(span.start)};width:{self._format_share(span.elapsed)}"
        title = f"{span.name}: {format_duration(span.elapsed)}"
        return tag(selector + ".failed" * (not span.ok), *content, style=style, title=title)

    def _format_share(self, seconds: float) -> str:
        return f"{seconds / self.duration:.2%}"


def _label_span(span: Span) -> str:
    return span.name if span.ok else f"✕ {span.name}"


def _format_offset(seconds: float) -> str:
    """Format a time since the start of the run as ``12.5 s`` or ``2:05``."""
    if seconds < 60:
        return f"{round(seconds, 1):g} s"
    minutes, whole_seconds = divmod(round(seconds), 60)
    return f"{minutes}:{whole_seconds:02d}"
