"""Build the timeline section of the HTML report: a Gantt chart of each node's steps.

Each row of the chart is called a lane. The critical path is the chain of steps that determined the
duration of the run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.runs.reports.node_outcomes import NodeOutcome
from metalk8s_expand.runs.reports.timeline import Span, find_critical_path, select_step_spans

# The stylesheet's colors, assigned to steps in order of first appearance.
STEP_COLORS = ("check", "blue", "teal", "amber", "violet", "green", "pink")

# With more nodes than this, only a selection of nodes gets a lane.
MAX_LANES = 40
# The selection has the nodes of the last steps on the critical path, the first nodes that failed,
# and the slowest nodes.
MAX_CRITICAL_LANES = 14
MAX_FAILED_LANES = 8
MAX_SLOWEST_LANES = 6

CHART_COLUMN_COUNT = 120
TICK_INTERVALS_S = (
    *(0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30),
    *(60, 120, 300, 600, 900, 1800),
    *(3600, 7200, 14400, 43200),
)
MAX_TICK_INTERVALS = 6
# Ticks beyond this fraction of the axis would leave no space for their label.
LAST_TICK_POSITION = 0.94


@dataclass(frozen=True)
class Lane:
    """One row of the timeline: a node or, if the run has only one node, a step."""

    name: str
    # None for a step.
    outcome: NodeOutcome | None
    spans: list[Span]
    # For a node, the time from the start of the run until it finished. For a step, its duration.
    seconds: float


@dataclass(frozen=True)
class ActivityChart:
    """A stacked chart of how many nodes were in each step over time."""

    # The highest number of nodes in progress at the same time.
    peak: int
    # The color stops of a CSS gradient for each column.
    columns: list[str]


@dataclass(frozen=True)
class TimelineSection:
    """The template data for the report's Gantt chart. Times are seconds since the run started."""

    duration: float
    node_count: int
    lanes: list[Lane]
    # The cluster-wide phases, which share one row. Reports of earlier releases have none.
    phases: list[Span]
    # None if every node has a lane.
    chart: ActivityChart | None
    # The color of each step, by name.
    colors: dict[str, str]
    ticks: list[float]
    critical_path: list[Span]
    has_failures: bool

    @property
    def critical_path_seconds(self) -> float:
        return sum(span.elapsed for span in self.critical_path)

    @property
    def states(self) -> list[Span]:
        """The Salt states of the nodes that have a lane."""
        return [span for lane in self.lanes for span in lane.spans if span.parent_step]

    def format_percent(self, seconds: float) -> str:
        """Format a time as a percentage of the run's duration, for use in CSS."""
        percent = max(0.0, min(100.0, 100 * seconds / self.duration))
        return f"{percent:.2f}".rstrip("0").rstrip(".")


def build_timeline_section(
    spans: Sequence[Span],
    phases: Sequence[Span],
    elapsed: float,
    outcomes: Mapping[str, NodeOutcome],
) -> TimelineSection | None:
    """Build the template data for the Gantt chart of a run that took ``elapsed`` seconds.

    Return None if the run had no steps.
    """
    steps = select_step_spans(spans)
    if not steps:
        return None
    duration = max(elapsed, *(step.end for step in steps)) or 1.0
    critical_path = find_critical_path([*spans, *phases])

    colors: dict[str, str] = {}
    for step in steps:
        colors.setdefault(step.name, STEP_COLORS[len(colors) % len(STEP_COLORS)])
    spans_by_node: dict[str, list[Span]] = {}
    for span in spans:
        spans_by_node.setdefault(span.node, []).append(span)

    lanes = []
    if len(spans_by_node) == 1:
        for step in steps:
            step_spans = [span for span in spans if span is step or span.parent_step == step.name]
            lanes.append(Lane(step.name, None, step_spans, step.elapsed))
    else:
        for node in _select_lane_nodes(spans_by_node, critical_path):
            finished_at = max(span.end for span in spans_by_node[node])
            lanes.append(Lane(node, outcomes.get(node), spans_by_node[node], finished_at))

    has_hidden_nodes = len(lanes) < len(spans_by_node)
    return TimelineSection(
        duration=duration,
        node_count=len(spans_by_node),
        lanes=lanes,
        phases=list(phases),
        chart=_build_chart(steps, colors, duration) if has_hidden_nodes else None,
        colors=colors,
        ticks=_choose_ticks(duration),
        critical_path=critical_path,
        has_failures=any(not step.ok for step in steps),
    )


def format_offset(seconds: float) -> str:
    """Format a time since the start of the run as ``12.5 s``, ``2:05`` or ``1:02:05``."""
    if seconds < 60:
        return f"{seconds:.1f}".removesuffix(".0") + " s"
    total_minutes, whole_seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(total_minutes, 60)
    if hours:
        return f"{hours}:{minutes:02d}:{whole_seconds:02d}"
    return f"{minutes}:{whole_seconds:02d}"


def _choose_ticks(duration: float) -> list[float]:
    interval: float = TICK_INTERVALS_S[-1]
    for candidate in TICK_INTERVALS_S:
        if duration / candidate <= MAX_TICK_INTERVALS:
            interval = candidate
            break
    tick_count = int(duration * LAST_TICK_POSITION / interval) + 1
    return [interval * index for index in range(tick_count)]


def _select_lane_nodes(
    spans_by_node: Mapping[str, Sequence[Span]], critical_path: Sequence[Span]
) -> list[str]:
    """Return the nodes that get a row in the timeline: all of them, if there are few enough.

    With more than ``MAX_LANES`` nodes, return only the last ones on the critical path, the first
    ones that failed, and the slowest.
    """
    if len(spans_by_node) <= MAX_LANES:
        return list(spans_by_node)

    failed_nodes = []
    busy_seconds = {}
    for node, spans in spans_by_node.items():
        if not all(span.ok for span in spans):
            failed_nodes.append(node)
        busy_seconds[node] = sum(step.elapsed for step in select_step_spans(spans))
    slowest_nodes = sorted(busy_seconds, key=lambda node: busy_seconds[node], reverse=True)

    selected = {span.node for span in critical_path[-MAX_CRITICAL_LANES:]}
    selected.update(failed_nodes[:MAX_FAILED_LANES])
    selected.update(slowest_nodes[:MAX_SLOWEST_LANES])
    return [node for node in spans_by_node if node in selected]


def _build_chart(
    steps: Sequence[Span], colors: Mapping[str, str], duration: float
) -> ActivityChart:
    # Omit the first step. It checks all hosts at once, which would dwarf everything after it.
    charted_steps = [step for step in steps if step.name != steps[0].name] or steps
    samples = []
    for index in range(CHART_COLUMN_COUNT):
        time = (index + 0.5) * duration / CHART_COLUMN_COUNT
        running = [step.name for step in charted_steps if step.start <= time < step.end]
        samples.append(Counter(running))
    peak = max(sample.total() for sample in samples) or 1
    return ActivityChart(peak, [_format_color_stops(sample, colors, peak) for sample in samples])


def _format_color_stops(node_counts: Counter[str], colors: Mapping[str, str], peak: int) -> str:
    """Format one column of the stacked activity chart as the color stops of a CSS gradient.

    Each step gets a band whose height is its number of nodes in ``node_counts``, relative to
    ``peak``.
    """
    stops = []
    bottom = 0.0
    for step_name, color in colors.items():
        if node_counts[step_name]:
            top = bottom + 100 * node_counts[step_name] / peak
            stops.append(f"var(--{color}) {bottom:.0f}% {top:.0f}%")
            bottom = top
    stops.append(f"transparent {bottom:.0f}%")
    return ", ".join(stops)
