"""The page of a run: one HTML document that loads no other file and runs no script.

``render_page`` computes what the page shows; the template says where it stands. The template
escapes every value, and control characters of foreign texts are visible.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from itertools import groupby
from operator import attrgetter
from typing import Any

import jinja2
from markupsafe import Markup

from metalk8s_expand.console.error_text import format_problems, get_error_message
from metalk8s_expand.console.formatting import format_count, format_duration
from metalk8s_expand.console.grouping import format_group_label, group_by_cause, group_messages
from metalk8s_expand.console.names import format_names
from metalk8s_expand.errors import StoppedError
from metalk8s_expand.etcd import quorum
from metalk8s_expand.nodes import roles
from metalk8s_expand.runs.reports import timeline
from metalk8s_expand.runs.reports.html_template import TEMPLATE
from metalk8s_expand.runs.reports.render import group_failed_nodes
from metalk8s_expand.runs.reports.timeline import Span
from metalk8s_expand.sanitize import escape_control_chars

Object = Mapping[str, Any]


ADDED = "added"
CHANGED = "changed"
REMOVED = "removed"
UNCHANGED = "unchanged"
FAILED = "failed"
STOPPED = "stopped"
SKIPPED = "skipped"
# The signs say the same as the colors. Failed nodes come first in tables.
SIGNS = {
    FAILED: "✕", STOPPED: "■", SKIPPED: "…", ADDED: "+", CHANGED: "~", REMOVED: "−", UNCHANGED: "=",
}  # fmt: skip
TONES = {ADDED: "good", FAILED: "bad", STOPPED: "warn", REMOVED: "warn", SKIPPED: "warn"}
# The colors of steps in the order in which a run has them.
COLORS = ("check", "blue", "teal", "amber", "violet", "green", "pink")
GROUPS = ("Control plane", "Infra", "Workers", "Other nodes")
# A larger group of nodes is drawn as one mark for each node, with cards for a few failed ones.
LARGEST_GROUP = 24
NAMED = 6
# Up to this many nodes have a lane in the timeline; of more, those that a reader looks for.
LANES = 40
FAILED_LANES = 8
LONGEST_LANES = 6
# The number of columns in the chart of nodes at work.
COLUMNS = 120
TICKS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 43200)


def render_html(report: Object, compiled: jinja2.BytecodeCache | None = None) -> str:
    """Return the page of a report as one HTML document. A report of an older run may lack keys.

    ``compiled`` keeps the template for the next process.
    """
    results = _results(report)
    verdict = "succeeded"
    if not report.get("ok"):
        verdict = STOPPED if report.get("retcode") == StoppedError.retcode else FAILED
    title = "Expansion" if report.get("command") else f"Run {report.get('id')}"
    plan = (report.get("plan") or {}) if _is_removal(report) else {}
    if _is_removal(report):
        title = f"Removal of {plan.get('node') or report.get('removed') or 'a node'}"
    return _template(compiled).render(
        report=report,
        results=results,
        verdict=verdict,
        title=title,
        summary=_summary(report, results, verdict),
        started=_date(report.get("id")),
        tiles=_tiles(report),
        failures=_failures(report),
        skipped=_skipped(report),
        problems=[] if report.get("ok") else report.get("notes") or (),
        notes=_notes(report),
        cluster=_cluster(report, results),
        timeline=_timeline(report, results),
        differences=_differences(report, results),
        plan=plan,
    )


@functools.lru_cache(maxsize=1)
def _template(compiled: jinja2.BytecodeCache | None) -> jinja2.Template:
    def shown(value: object) -> object:
        return value if isinstance(value, Markup) else escape_control_chars(value)

    options: dict[str, Any] = {"autoescape": True, "trim_blocks": True, "lstrip_blocks": True}
    # Jinja takes compiled code for the same name and text, whatever has compiled it.
    name = "-".join(["page", jinja2.__version__, *(key for key in options if options[key])])
    loader = jinja2.DictLoader({name: TEMPLATE})
    environment = jinja2.Environment(
        loader=loader, bytecode_cache=compiled, finalize=shown, **options
    )
    environment.globals.update(
        counted=format_count, duration=format_duration, tick=_tick, signs=SIGNS,
        tones=TONES, size=_size,
        survival=_survival, listed=format_names, message_of=get_error_message,
        names=functools.partial(format_group_label, longest=400),
    )  # fmt: skip
    return environment.get_template(name)


def _is_removal(report: Object) -> bool:
    return "metalk8s_expand.remove_node" in str(report.get("command") or "")


def _results(report: Object) -> dict[str, str]:
    """Return the result of each node of the run by name."""
    before = _by_name((report.get("cluster") or {}).get("before") or {})
    results = {}
    for node in report.get("nodes") or ():
        name, error = str(node["name"]), node.get("error")
        if error:
            results[name] = STOPPED if error.get("retcode") == StoppedError.retcode else FAILED
        elif node.get("skipped"):
            results[name] = SKIPPED
        elif not node.get("ok"):
            results[name] = FAILED
        elif _is_removal(report):
            results[name] = REMOVED
        else:
            results[name] = CHANGED if name in before else ADDED
    return results


def _summary(report: Object, results: Mapping[str, str], verdict: str) -> str:
    counts = Counter(results.values())
    words: list[str] = []
    for result in (ADDED, CHANGED, REMOVED, FAILED, STOPPED, SKIPPED):
        if counts[result]:
            number = f"{counts[result]:,}" if words else format_count(counts[result], "node")
            words.append(f"{number} {result}")
    same = len(report.get("unchanged_nodes") or ())
    if same:
        words.append(f"{same:,} unchanged")
    if not words:
        return "There was nothing to do: every node matches its declaration."
    if verdict == FAILED and not counts[FAILED]:
        words.append("a check of the whole cluster failed")
    return f"{', '.join(words)}, in {format_duration(_number(report.get('elapsed')))}."


def _tiles(report: Object) -> list[tuple[str, str, str]]:
    """Return name, value and remark of each number at the top of the page."""
    steps = timeline.select_step_spans(timeline.build_spans(report))
    last = ""
    if len({span.node for span in steps}) > 1:
        last = f"last node: {max(steps, key=lambda span: span.end).node}"
    tiles = [("Duration", format_duration(_number(report.get("elapsed"))), last)]
    nodes = report.get("nodes") or ()
    if nodes:
        done = sum(bool(node.get("ok")) for node in nodes)
        left = f"{len(nodes) - done:,} failed, stopped or skipped"
        note = "all of them" if done == len(nodes) else left
        tiles.append(("Nodes done", f"{done:,} of {len(nodes):,}", note))
    cluster = report.get("cluster") or {}
    before = cluster.get("before")
    if before:
        after = cluster.get("after") or before
        total = len(after["nodes"])
        ready = sum(node.get("state") == "ready" for node in after["nodes"])
        note = "all ready" if ready == total else f"{ready:,} ready"
        tiles.append(("Nodes in the cluster", _change(len(before["nodes"]), total), note))
        if before.get("etcd") is not None and after.get("etcd") is not None:
            voters = [
                sum(not each.get("learner") for each in state["etcd"]) for state in (before, after)
            ]
            note = _etcd_sentence(after["etcd"]).partition(", ")[2]
            tiles.append(("etcd voters", _change(*voters), note))
    return tiles


def _change(before: int, after: int) -> str:
    return f"{after:,}" if before == after else f"{before:,} → {after:,}"


def _failures(report: Object) -> list[tuple[list[Object], str, list[str]]]:
    """Return the nodes with an error, their step and its problems; those of one cause together."""
    failures = []
    for _, nodes in group_failed_nodes(report.get("nodes") or ()):
        failed = [step["name"] for step in nodes[0].get("steps") or () if not step["ok"]]
        problems = format_problems(nodes[0]["error"].get("problems") or ())
        step = failed[-1] if failed else ""
        failures.append((nodes, step, group_messages(problems)))
    return sorted(failures, key=lambda failure: len(failure[0]), reverse=True)


def _skipped(report: Object) -> list[list[Object]]:
    """Return the skipped nodes; those of one reason together."""
    nodes = [
        node for node in report.get("nodes") or () if node.get("skipped") and not node.get("error")
    ]
    causes = group_by_cause(nodes, lambda node: (str(node["name"]), str(node["skipped"])))
    return [similar for _, similar in causes]


def _notes(report: Object) -> list[str]:
    """Return the notes, without those on nodes that another part of the page shows."""
    shown = {f"{name}: nothing to change" for name in report.get("unchanged_nodes") or ()}
    skipped = {str(node["name"]) for node in report.get("nodes") or () if node.get("skipped")}
    notes = [
        note
        for note in map(str, report.get("notes") or ())
        if note not in shown and note.partition(" was skipped: ")[0] not in skipped
    ]
    return group_messages(notes, _results(report))


def _cluster(report: Object, results: Mapping[str, str]) -> dict[str, Any]:
    """Return the panels of the cluster before and after the run, and a row for each node."""
    cluster = report.get("cluster") or {}
    before, after = cluster.get("before"), cluster.get("after")
    if not before:
        return {}
    old, new = _by_name(before), _by_name(after or {})
    shown = {}
    for name in sorted({**old, **new}):
        result = results.get(name, UNCHANGED)
        if after is not None and name not in new:
            result = REMOVED
        elif name not in old and result not in (FAILED, STOPPED):
            result = ADDED
        elif result in (REMOVED, SKIPPED):
            result = UNCHANGED
        shown[name] = result
    same = after is not None and _shape(before) == _shape(after)
    panels = []
    if not same:
        # A removed node is marked where it still stands, all others in the panel after the run.
        marked = {name: REMOVED for name, result in shown.items() if result == REMOVED}
        panels.append(_panel("Before", before, marked))
    if after is not None:
        panels.append(_panel("Before and after" if same else "After", after, shown))
    state = after or before
    members = {str(member["name"]): _member(member) for member in state.get("etcd") or ()}
    order = list(SIGNS)
    names = sorted(shown, key=lambda name: order.index(shown[name]))
    return {
        "panels": panels,
        "known": after is not None,
        "same": same,
        "rows": [
            (name, shown[name], members.get(name), old.get(name), new.get(name)) for name in names
        ],
        "results": [result for result in SIGNS if result in shown.values()],
    }


def _by_name(state: Object) -> dict[str, Object]:
    return {str(node["name"]): node for node in state.get("nodes") or ()}


def _shape(state: Object) -> tuple[Any, ...]:
    """Return what a reader compares of two states: the sizes of databases always differ."""
    members = [{**member, "db_size": None} for member in state.get("etcd") or ()]
    return state["nodes"], members


def _panel(title: str, state: Object, results: Mapping[str, str]) -> dict[str, Any]:
    members = {str(member["name"]): _member(member) for member in state.get("etcd") or ()}
    groups: dict[str, list[dict[str, Any]]] = {title: [] for title in GROUPS}
    for node in state.get("nodes") or ():
        name = str(node["name"])
        taints = [
            str(taint).removeprefix(roles.LABEL_PREFIX).removesuffix(":NoSchedule")
            for taint in node.get("taints") or ()
        ]
        unusual = [] if node.get("state") == "ready" else [str(node.get("state"))]
        unusual += ["cordoned"] if node.get("cordoned") else []
        card = {**node, "name": name, "result": results.get(name, UNCHANGED), "taints": taints,
                "member": members.get(name), "unusual": unusual}  # fmt: skip
        groups[_group(node)].append(card)
    drawn = []
    for group, cards in groups.items():
        if not cards:
            continue
        counts = Counter(card["result"] for card in cards)
        words = [f"{count:,} {result}" for result, count in counts.most_common()]
        unready = sum(card.get("state") != "ready" for card in cards)
        words += [f"{unready:,} not ready"] if unready else []
        large = len(cards) > LARGEST_GROUP
        failed = [card for card in cards if card["result"] in (FAILED, STOPPED)]
        drawn.append({"title": group, "count": len(cards), "marks": cards if large else (),
                      "cards": failed[:NAMED] if large else cards,
                      "words": ", ".join(words)})  # fmt: skip
    etcd = state.get("etcd")
    sentence = "etcd did not answer." if etcd is None else f"etcd: {_etcd_sentence(etcd)}"
    return {
        "title": title,
        "count": len(state.get("nodes") or ()),
        "etcd": sentence,
        "members": [(member, _member(member)) for member in etcd or ()],
        "groups": drawn,
        "large": any(group["marks"] for group in drawn),
    }


def _group(node: Object) -> str:
    own = set(node.get("roles") or ())
    if own & {roles.BOOTSTRAP, roles.MASTER, roles.ETCD}:
        return "Control plane"
    if roles.INFRA in own:
        return "Infra"
    return "Workers" if roles.NODE in own else "Other nodes"


def _member(member: Object) -> str:
    words = ["leader" if member.get("leads") else "voter"]
    if member.get("learner"):
        words = ["learner"]
    if member.get("healthy") is not True:
        words.append("not healthy" if member.get("healthy") is False else "health unknown")
    return ", ".join(words)


def _etcd_sentence(members: Sequence[Object]) -> str:
    """Return how many members etcd has and how many failures it survives."""
    voters = [member for member in members if not member.get("learner")]
    healthy = sum(member.get("healthy") is True for member in voters)
    words = [format_count(len(voters), "voter")]
    if healthy != len(voters):
        words.append(f"{healthy} healthy")
    if len(members) > len(voters):
        words.append(format_count(len(members) - len(voters), "learner"))
    spare = healthy - quorum.compute_quorum(len(voters)) if voters else -1
    return ", ".join([*words, _survival(spare)])


def _survival(spare: int) -> str:
    """Return how many more failures etcd survives; a negative number means no quorum."""
    if spare < 0:
        return "has no quorum"
    return f"survives {format_count(spare, 'failure')}" if spare else "survives no failure"


def _timeline(report: Object, results: Mapping[str, str]) -> dict[str, Any]:
    """Return the lanes of nodes with their steps, and the critical path."""
    spans = timeline.build_spans(report)
    steps = timeline.select_step_spans(spans)
    if not steps:
        return {}
    end = max(_number(report.get("elapsed")), *(span.end for span in steps)) or 1.0
    names = dict.fromkeys(span.name for span in steps)
    colors = {name: COLORS[number % len(COLORS)] for number, name in enumerate(names)}
    critical = timeline.find_critical_path(spans)
    by_node = {node: list(own) for node, own in groupby(spans, attrgetter("node"))}
    lanes = []
    if len(by_node) == 1:
        for step in steps:
            own = [span for span in spans if span is step or span.step == step.name]
            lanes.append((step.name, "", own, step.elapsed))
    else:
        for node in _lanes_to_show(by_node, critical):
            end_of_node = max(span.end for span in by_node[node])
            lanes.append((node, results.get(node, ""), by_node[node], end_of_node))

    def left(seconds: float) -> str:
        return f"{max(0.0, min(100.0, 100 * seconds / end)):.2f}".rstrip("0").rstrip(".")

    each = next((tick for tick in TICKS if end / tick <= 6), TICKS[-1])
    ticks = [each * number for number in range(int(end * 0.94 / each) + 1)]
    return {
        "end": end, "colors": colors, "critical": critical, "marked": set(critical),
        "lanes": lanes, "nodes": len(by_node), "percent": left, "ticks": ticks,
        "chart": _chart(steps, colors, end) if len(lanes) < len(by_node) else {},
        "after": max(0.0, end - critical[-1].end) if critical else 0.0,
        "on_path": sum(span.elapsed for span in critical),
        "failed": any(not span.ok for span in steps),
    }  # fmt: skip


def _lanes_to_show(by_node: Mapping[str, Sequence[Span]], critical: Sequence[Span]) -> list[str]:
    """Return the nodes that the end of the run waited for, that failed, or that took longest."""
    if len(by_node) <= LANES:
        return list(by_node)

    def worked(node: str) -> float:
        return sum(span.elapsed for span in timeline.select_step_spans(by_node[node]))

    failed = [node for node, spans in by_node.items() if not all(span.ok for span in spans)]
    chosen = {span.node for span in critical[-LANES // 3 :]}
    chosen.update(failed[:FAILED_LANES], sorted(by_node, key=worked, reverse=True)[:LONGEST_LANES])
    return [node for node in by_node if node in chosen][:LANES]


def _chart(steps: Sequence[Span], colors: Mapping[str, str], end: float) -> dict[str, Any]:
    """Return for each moment how many nodes are at which step, as layers of colors."""
    # The checks of all hosts run at the same time, and would hide what follows.
    first = next(iter(colors))
    later = [span for span in steps if span.name != first] or steps
    moments = []
    for number in range(COLUMNS):
        at = (number + 0.5) * end / COLUMNS
        moments.append(Counter(span.name for span in later if span.start <= at < span.end))
    top = max(sum(moment.values()) for moment in moments) or 1
    columns = []
    for moment in moments:
        layers, base = [], 0.0
        for name, color in colors.items():
            high = base + 100 * moment[name] / top
            if moment[name]:
                layers.append(f"var(--{color}) {base:.0f}% {high:.0f}%")
            base = high
        columns.append(", ".join([*layers, f"transparent {base:.0f}%"]))
    return {"top": top, "columns": columns}


def _differences(report: Object, results: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return the places in which Nodes differed from the declaration, with values and nodes."""
    places: dict[tuple[str, str], list[Object]] = {}
    for change in report.get("changes") or ():
        sign = "−" if change.get("wanted") is None else "~"
        if change.get("found") is None:
            sign = "+"
        places.setdefault((sign, str(change["path"])), []).append(change)
    rows, bad = [], (FAILED, STOPPED, SKIPPED)
    for (sign, path), changes in places.items():
        names = [str(name) for change in changes for name in change["nodes"]]
        undone = [name for name in names if results.get(name) in bad]
        made = [name for name in names if results.get(name) not in bad]
        rows.append(
            {"sign": sign, "path": path, "changes": changes, "made": made, "undone": undone}
        )
    return rows


def _tick(seconds: float) -> str:
    """Return a time since the start of the run, such as ``12.5 s``, ``2:05`` or ``1:02:05``."""
    if seconds < 60:
        return f"{seconds:.1f}".removesuffix(".0") + " s"
    whole = round(seconds)
    minutes = f"{whole // 60 % 60:02d}:{whole % 60:02d}"
    return f"{whole // 3600}:{minutes}" if whole >= 3600 else minutes.removeprefix("0")


def _number(value: object) -> float:
    return float(value) if isinstance(value, (int, float)) else 0.0


def _date(run: object) -> str:
    """Return the UTC time of a run's start from its ID; the ID itself if it is no time."""
    try:
        return f"{datetime.strptime(str(run)[:14], '%Y%m%d%H%M%S')} UTC"
    except ValueError:
        return str(run)


def _size(count: object) -> str:
    value = _number(count)
    for unit in ("B", "KiB", "MiB"):
        if value < 1024:
            return f"{value:.0f} {unit}"
        value /= 1024
    return f"{value:.1f} GiB"
