"""Render what an operator reads before a run: plans, and what hosts answered.

The hosts answer to the preflight and to the SSH check, and show their keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from metalk8s_expand.domain.node.name_ranges import listed
from metalk8s_expand.domain.node.spec import Ssh
from metalk8s_expand.domain.steps import NEVER_DEPLOYED, NO_NODE, VERIFY
from metalk8s_expand.errors import command_line
from metalk8s_expand.reports.adjustments import render_adjustments
from metalk8s_expand.reports.text import (
    SHORT,
    Block,
    Entry,
    Paragraph,
    Row,
    Segment,
    Style,
    by_cause,
    by_row,
    counted,
    list_block,
    named,
    paragraph,
    plain,
    remedy,
    render_error,
    seconds_of,
    sentences,
    text_block,
    text_of,
    warning_blocks,
)

Object = Mapping[str, Any]

ADDED, CHANGED, REFUSED, UNCHANGED = "add", "change", "REFUSED", "unchanged"
# The node is not healthy, and the expansion waits until it is.
WAITING = "wait"
SIGNS = {ADDED: "+", CHANGED: "~", REFUSED: "!", UNCHANGED: " ", WAITING: "?"}
STYLES: Mapping[str, Style] = {
    ADDED: "add",
    CHANGED: "change",
    REFUSED: "bad",
    UNCHANGED: "",
    WAITING: "warn",
}
# The order of the nodes: what is refused first, what stays last.
ORDER = (REFUSED, WAITING, CHANGED, ADDED)
SUMMARY = {
    ADDED: "to add", CHANGED: "to change", UNCHANGED: "unchanged", WAITING: "to wait for",
    REFUSED: "refused",
}  # fmt: skip
HEADER = ("node", "profile", "address", "action", "steps")
SHOWN_DIGEST = 12
# The most names of nodes in one line.
SHOWN_NODES = 5
SEVERITIES: Mapping[str, Style] = {"error": "bad", "warning": "warn"}
NOT_VERIFIED = (
    "NOT VERIFIED: the hosts show these keys over the network, and nothing proves that they are\n"
    "theirs. Before you put a key into the pillar, compare its fingerprint with the one on the\n"
    "host's own console: ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub\n"
    "Then put each line in the place of its node's entry in the declaration."
)


def render_plan(data: Object) -> list[Block]:
    """Return the document for the result of ``plan`` or of a dry run of ``expand``.

    The refusal of the run comes first: it may explain the problems of the nodes.
    """
    blocks: list[Block] = []
    if data.get("refusal"):
        code = data["refusal"]["retcode"]
        blocks += render_error(data["refusal"], f"expand would be refused (exit code {code})")
    blocks += render_question(data)
    if data.get("dry_run"):
        verdict = "would be refused, as above" if data["refusal"] else "would start"
        blocks.append(
            text_block(f"Nothing was changed: this was a dry run. The run itself {verdict}.")
        )
    elif data["waves"] and not data.get("refusal"):
        command = command_line("expand", plan=data["digest"][:SHOWN_DIGEST])
        blocks.append(Block(paragraph("To run exactly this plan: ", command), joined=True))
    return blocks


def render_question(data: Object) -> list[Block]:
    """Return the document of a plan without what to do next, as an operator confirms it."""
    nodes = [*data["control_plane"], *data["workers"]]
    nodes.sort(key=lambda node: ORDER.index(action_of(node)))
    if nodes:
        blocks = [Block(header=HEADER, rows=_rows(nodes, data["unchanged"]), noun="rows")]
    elif data.get("pending_work"):
        blocks = [text_block("Every declared node matches its declaration.")]
    else:
        blocks = [text_block("Nothing to do: every declared node matches its declaration.")]
    if data["waves"]:
        order = []
        if data.get("canary"):
            order.append(f"first {data['canary']} alone, until it reaches the existing Pods")
        for wave in data["waves"]:
            pace = "one after another" if wave["at_once"] == 1 else f"{wave['at_once']} at a time"
            order.append(f"{wave['title']} {pace}: {listed(wave['nodes'])}")
        blocks.append(text_block(Segment("Order: ", "title"), "; ".join(order)))
    for name, body in (("Steps, with their reasons:", _steps), ("Differences:", _differences)):
        # What is the same for several nodes is there once.
        said = [
            (node["node"], plain(part.segments for part in lines), lines)
            for node in nodes
            if (lines := body(node))
        ]
        entries = tuple(
            (paragraph(Segment(f"{names}:", "title"), indent=2), *equal[0][2])
            for names, equal in by_cause(said, lambda item: item[:2], SHORT)
        )
        if entries:
            title = paragraph(Segment(name, "title"))
            blocks.append(Block(title, entries=entries, noun="groups of nodes"))
    blocks += render_adjustments(nodes, data.get("pending_work") or {})
    if "preflight" in data:
        blocks += render_preflight(data["preflight"])
    blocks += warning_blocks(data.get("warnings") or ())
    blocks.append(text_block(Segment("Plan: ", "title"), *_summary(data)))
    return blocks


def _summary(plan: Object) -> list[Segment]:
    """Return the numbers of nodes to add, to change and so on, by kind."""
    parts: list[Segment] = []
    for action, words in SUMMARY.items():
        kinds = []
        for key, noun in (("control_plane", "control-plane node"), ("workers", "worker")):
            number = [action_of(node) for node in plan[key]].count(action)
            kinds += [counted(number, noun)] if number else []
        if action == UNCHANGED:
            kinds = [str(len(plan["unchanged"]))]
        if kinds or action in (ADDED, CHANGED):
            text = f"{' and '.join(kinds) or 0} {words}"
            parts += [Segment(", "), Segment(text, STYLES[action] if kinds else "")]
    return parts[1:]


def action_of(node: Object) -> str:
    """Return what the plan does with a node: add, change or refuse it, or wait for it."""
    if node["refused"]:
        return REFUSED
    if {step["name"] for step in node["steps"]} == {VERIFY}:
        return WAITING
    reasons = {step["reason"] for step in node["steps"]}
    return ADDED if reasons & {NO_NODE, NEVER_DEPLOYED} else CHANGED


def _rows(nodes: Sequence[Object], unchanged: Sequence[str]) -> tuple[Row, ...]:
    """Return one row for each node, or for those with the same profile, action and steps."""

    def about(node: Object) -> tuple[str, tuple[Any, ...]]:
        return node["node"], (node["profile"], action_of(node), len(node["steps"]))

    rows: list[Row] = []
    for names, equal in by_row(nodes, about):
        _, (profile, action, steps) = about(equal[0])
        places = []
        for node in equal:
            # YAML may have read another port than was written, so an unusual one is shown.
            port = node["ssh"]["port"]
            suffix = "" if port == Ssh.port else f" port {port}"
            places.append(f"{node['address']}{suffix}")
        shown = Segment(f"{SIGNS[action]} {action}", STYLES[action])
        rows.append((names, profile, listed(places, longest=60), shown, str(steps)))
    if unchanged:
        rows.append((named(unchanged, SHORT, ""), "", "", f"{SIGNS[UNCHANGED]} {UNCHANGED}", "0"))
    return tuple(rows)


def _steps(node: Object) -> list[Paragraph]:
    """Return the steps of a node with their reasons, and what was found on it."""
    lines = []
    if node["refused"]:
        lines.append(paragraph(Segment("REFUSED: ", "bad"), node["refused"], indent=4))
    reasons: dict[str, list[str]] = {}
    for step in node["steps"]:
        reasons.setdefault(step["reason"], []).append(step["name"])
    for reason, names in reasons.items():
        lines.append(paragraph(f"{', '.join(names)}: {reason}", indent=4))
    lines += [paragraph(Segment("found: ", "warn"), item, indent=6) for item in node["problems"]]
    if node.get("remedy"):
        lines.append(paragraph("if it stays so: ", node["remedy"], indent=6))
    return lines


def _differences(node: Object) -> list[Paragraph]:
    """Return the differences of a node: ``+`` is added, ``-`` removed, ``~`` changed."""
    lines = []
    for change in node["changes"]:
        path, before, wanted = change["path"], change["found"], change["wanted"]
        line = Segment(f"~ {path}: {before!r} -> {wanted!r}", "change")
        if before is None:
            line = Segment(f"+ {path} = {wanted!r}", "add")
        elif wanted is None:
            line = Segment(f"- {path} = {before!r}", "remove")
        lines.append(paragraph(line, indent=4))
    return lines


def render_removal_plan(plan: Object) -> list[Block]:
    """Return the document of ``RemovalPlan.as_dict()``: refusals, guard, steps with reasons."""
    digest = plan["digest"][:SHOWN_DIGEST]
    blocks = [text_block(Segment(f"Removal of {plan['node']}", "title"), f", plan {digest}")]
    if not plan["steps"] and not plan["refused"]:
        blocks.append(text_block("Nothing to do: the node does not exist.", joined=True))
    if plan["refused"]:
        entries = [(paragraph(Segment("REFUSED: ", "bad"), reason),) for reason in plan["refused"]]
        blocks.append(Block(entries=tuple(entries), noun="reasons"))
    if plan.get("next_command"):
        title = Segment("To accept the consequences:", "title")
        blocks.append(text_block(title, f" {plan['next_command']}"))
    if guard := plan["guard"]:
        # The refusals of the plan contain the problems of the guard.
        verdict = Segment("agrees", "good") if guard["agrees"] else Segment("refuses", "bad")
        lines = ["etcd: the node has no member, so its tolerance does not change"]
        if etcd := guard["etcd"]:
            lines = [f"etcd {when}: {tolerance(etcd[when])}" for when in ("before", "after")]
        rows = tuple((paragraph(line, indent=2),) for line in lines)
        blocks.append(Block(paragraph("The guard ", verdict, "."), entries=rows))
    if plan["steps"]:
        steps = tuple((step["name"], step["reason"]) for step in plan["steps"])
        blocks.append(Block(header=("step", "reason"), rows=steps, noun="steps"))
    blocked_pods = plan.get("blocked_pods") or ()
    if blocked_pods:
        heading = paragraph(Segment("The drain would wait for these Pods:", "warn"))
        pods = [f"{pod['pod']}: {pod['detail']}; {pod['hint']}" for pod in blocked_pods]
        blocks.append(list_block(heading, pods, "Pods"))
    blocks += warning_blocks(plan.get("warnings") or ())
    if plan["steps"]:
        summary = "1 node to remove"
        if blocked_pods:
            summary += f", unless {counted(len(blocked_pods), 'Pod')} cannot leave in time"
        blocks.append(text_block(Segment("Plan: ", "title"), summary))
    return blocks


def tolerance(etcd: Object) -> str:
    """Return the voters and how many more failures they survive, from ``quorum.tolerance``."""
    failures = etcd["failures"]
    if failures < 0:
        survives = "has no quorum"
    elif failures == 0:
        survives = "tolerates no further failure"
    else:
        survives = f"tolerates {counted(failures, 'further failure')}"
    voters = counted(etcd["voters"], "voter")
    return f"{voters}, {etcd['healthy']} healthy, {etcd['needed']} needed: {survives}"


def render_preflight(data: Object) -> list[Block]:
    """Return the document for ``PreflightResult.as_dict()``.

    It has a summary, the unreachable hosts, the findings and the unknown facts.
    """
    severities = [item["severity"] for item in data["findings"]]
    errors, warnings = severities.count("error"), severities.count("warning")
    silent, unknown = len(data["unreachable"]), len(severities) - errors - warnings
    counts = (
        (errors, Segment(counted(errors, "error"), "bad")),
        (silent, Segment(counted(silent, "host unreachable", "hosts unreachable"), "bad")),
        (warnings, Segment(counted(warnings, "warning"), "warn")),
        (unknown, Segment(f"{unknown} unknown")),
    )
    summary = [part for count, shown in counts if count for part in (Segment(", "), shown)]
    passed = Segment("all hosts meet the requirements", "good")
    title = Segment(f"Preflight of {counted(len(data['hosts']), 'host')}: ", "title")
    blocks = [text_block(title, *(summary[1:] or [passed]))]
    blocks += unreachable_blocks(data["unreachable"])
    entries = [*_findings(data["findings"], "error"), *_findings(data["findings"], "warning")]
    if entries:
        blocks.append(Block(entries=tuple(entries), noun="findings"))
    lines = tuple((paragraph(f"- {line}"),) for line in unknown_lines(data["findings"]))
    if lines:
        heading = paragraph(Segment("Unknown, neither passed nor failed:", "title"))
        blocks.append(Block(heading, entries=lines, noun="checks"))
    return blocks


def unknown_lines(findings: Iterable[Object]) -> list[str]:
    """Return one line for each check that is unknown, with the number of its nodes and a reason."""
    by_check: dict[str, list[Object]] = {}
    for item in findings:
        if item["severity"] not in SEVERITIES:
            by_check.setdefault(item["check"], []).append(item)
    lines = []
    for check, items in by_check.items():
        nodes = [str(item["node"]) for item in items]
        reasons = {item["found"] for item in items}
        shown = ", ".join(nodes[:SHOWN_NODES]) + (", …" if len(nodes) > SHOWN_NODES else "")
        where = f"{len(nodes)} nodes ({shown})" if len(nodes) > 1 else f"node {shown}"
        which = f"on {nodes[0]}, " if len(reasons) > 1 else ""
        reason = "; ".join(filter(None, (items[0]["found"], items[0]["remedy"])))
        lines.append(f"{check} is unknown on {where}: {which}{reason}")
    return lines


def unreachable_blocks(errors: Mapping[str, Object]) -> list[Block]:
    """Return the unreachable hosts with cause and remedy; hosts with the same cause once."""
    if not errors:
        return []

    def about(name: str) -> tuple[str, str]:
        return name, "\n".join(str(errors[name].get(key)) for key in ("message", "hint", "log"))

    entries = []
    for names, similar in by_cause(errors, about):
        first = errors[similar[0]]
        head = paragraph(Segment(names, "title"), f": {first['message']}", indent=2)
        entries.append((head, *remedy(first, indent=4)))
    return [Block(paragraph(Segment("Unreachable:", "bad")), entries=tuple(entries), noun="causes")]


def _findings(findings: Iterable[Object], severity: str) -> list[Entry]:
    """Return the findings of one severity; those of one cause once, with their hosts."""

    def about(item: Object) -> tuple[str, str]:
        words = (str(item[key]) for key in ("check", "found", "wanted", "remedy"))
        return str(item["node"]), "\n".join(words)

    entries: list[Entry] = []
    chosen = [item for item in findings if item["severity"] == severity]
    for names, (first, *_) in by_cause(chosen, about):
        values = [f"{key} {first[key]}" for key in ("found", "wanted") if first[key]]
        head = paragraph(
            Segment(f"{severity} ", SEVERITIES[severity]),
            Segment(f"{names} {first['check']}", "title"),
            f": {', '.join(values)}",
        )
        do_next = paragraph(Segment("do next:", "title"), f" {first['remedy']}", indent=2)
        entries.append((head, do_next) if first["remedy"] else (head,))
    return entries


def render_ssh(data: Object) -> list[Block]:
    """Return the document for the result of ``check_ssh``."""
    reached, unreachable = data["reached"], data["unreachable"]
    hosts = counted(len(reached) + len(unreachable), "host")
    failed = Segment(f"{len(unreachable)} cannot", "bad" if unreachable else "")
    usable = Segment(f"{len(reached)} can be used", "good" if reached else "")
    blocks = [text_block(Segment(f"SSH to {hosts}: ", "title"), usable, ", ", failed)]
    blocks += unreachable_blocks(unreachable)
    if reached:
        rows = []
        for names, equal in by_row(reached, lambda name: (name, reached[name]["python"])):
            seconds = seconds_of([reached[name]["seconds"] for name in equal])
            rows.append((names, str(reached[equal[0]]["python"]), seconds))
        blocks.append(Block(header=("host", "python", "seconds"), rows=tuple(rows), noun="rows"))
    notes = [f"{name}: {answer['note']}" for name, answer in reached.items() if answer.get("note")]
    blocks += warning_blocks(notes, Segment("Note: ", "title"), reached)
    return [*blocks, *warning_blocks(data["warnings"])]


def render_host_keys(data: Object) -> str:
    """Return the text for the result of ``host_keys``."""
    missing: list[str] = []
    notes: list[str] = []
    for name, host in data["hosts"].items():
        key = host["keys"][0]
        if host["declared"] == "same":
            notes.append(f"{name}: shows its declared key")
            continue
        if host["declared"] == "other":
            notes.append(f"{name}: does NOT show its declared key; was it reinstalled?")
        missing += [
            f"    # not verified: {key['fingerprint']} at {host['host']} port {host['port']}",
            f"    {host['line']}",
        ]
    blocks = []
    if missing:
        blocks.append(NOT_VERIFIED)
        blocks.append("\n".join(["metalk8s_expand:", "  nodes:", *missing]))
    if notes:
        blocks.append("\n".join(sentences(notes, data["hosts"])))
    if data["unreachable"]:
        blocks.append(text_of(unreachable_blocks(data["unreachable"])))
    return "\n\n".join(blocks)
