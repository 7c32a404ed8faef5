"""Render the plan of a removal for the terminal."""

from __future__ import annotations

from metalk8s_expand.operations.removal.drain.blocked_pods import BlockedPodData
from metalk8s_expand.operations.removal.planning.plan import GuardData, RemovalPlanData
from metalk8s_expand.operations.removal.step_reasons import ONE_POD_MUST_MOVE
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.console.grouping import render_warnings
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.console.text import (
    Block,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.platform.hints import (
    Command,
    Hint,
    load_hint,
)
from metalk8s_expand.platform.problems import load_problems
from metalk8s_expand.runs.plans import UPDATE_PROXIES
from metalk8s_expand.runs.reports.cluster_state import format_tolerance
from metalk8s_expand.runs.steps import StepName

# What each step does. Only some reasons add anything to that; the JSON has them all.
STEP_ACTIONS: dict[str, str] = {
    StepName.GUARD: "check that the cluster keeps working without the node",
    StepName.DEQUEUE: "delete the queued request to add the node",
    StepName.LEAVE_REGISTRY: "take the node out of the image registry",
    StepName.CORDON: "stop scheduling Pods on the node",
    StepName.DRAIN: "evict its Pods ({reason})",
    StepName.LEADERSHIP: "make another etcd member the leader",
    StepName.API_SERVER: "stop its API server",
    StepName.MEMBER: "remove its etcd member",
    StepName.RESET: "stop the cluster's services on the host, and wipe their data",
    StepName.KEY: "delete its minion key",
    StepName.NODE: "delete its Node and this extension's records of it",
}
PENDING_ACTIONS = {
    UPDATE_PROXIES: "update the API proxy on {names}; on MetalK8s, each restarts in about 20 s",
    "update-ingress": "take {names} out of the control-plane ingress",
    "update-problem-detector": "take {names} out of node-problem-detector's peers",
}


def render_removal_plan(plan: RemovalPlanData, command: Command | None = None) -> list[Block]:
    """Render a plan, followed by the ``command`` that applies it, if one is given."""
    blocks = [build_text_block(Segment(f"Removal of {plan['node']}", "title"))]
    pending_work = plan.get("pending_work") or {}
    if not plan["steps"] and not plan["refused"] and not pending_work:
        blocks.append(build_text_block("Nothing to do: the node does not exist.", joined=True))
    if plan["refused"]:
        blocks.append(_render_blockers(plan))
    if next_command := plan.get("next_command"):
        heading = Segment("To accept the consequences:", "title")
        blocks.append(build_text_block(heading, " ", Command(next_command)))
    if plan["guard"]:
        blocks.append(_render_guard(plan["guard"]))
    if plan["steps"]:
        rows = tuple(
            (step["name"], _describe_step(step["name"], step["reason"])) for step in plan["steps"]
        )
        blocks.append(Block(header=("step", "action"), rows=rows, complete=True))
    blocks += [_render_cleanup(kind, names) for kind, names in pending_work.items()]
    blocked_pods = plan.get("blocked_pods") or []
    if blocked_pods:
        blocks.append(_render_blocked_pods(blocked_pods))
    blocks += render_warnings(
        load_problems(plan.get("warnings") or (), plan.get("warning_details"))
    )
    if plan["steps"]:
        summary = "1 node to remove"
        if blocked_pods:
            summary += (
                f", unless {format_count(len(blocked_pods), 'Pod')} cannot be evicted in time"
            )
        blocks.append(build_text_block(Segment("Plan: ", "title"), summary))
        if command:
            blocks.append(build_text_block(Segment("To apply it: ", "title"), command, joined=True))
    return blocks


def _render_cleanup(kind: str, names: list[str]) -> Block:
    action = PENDING_ACTIONS[kind].format(names=format_first_names(names))
    return build_text_block(Segment("Cleanup: ", "title"), action, joined=True)


def _describe_step(name: str, reason: str) -> str:
    if reason == ONE_POD_MUST_MOVE:
        reason = "1 Pod must move"
    return STEP_ACTIONS.get(name, "{reason}").format(reason=reason)


def _render_blockers(plan: RemovalPlanData) -> Block:
    messages = [load_hint(text, plan.get("commands")) for text in plan["refused"]]
    label = Segment("REFUSED: ", "bad")
    entries = tuple((build_paragraph(label, message),) for message in messages)
    return Block(entries=entries, noun="reasons")


def _render_guard(guard: GuardData) -> Block:
    """Render whether the cluster works without the node, and how etcd's fault tolerance changes.

    The problems that this check found are omitted, because the plan already lists them among the
    blockers.
    """
    result = Segment("passed", "good") if guard["agrees"] else Segment("failed", "bad")
    tolerance = guard["etcd"]
    if tolerance:
        lines = [
            f"etcd before: {format_tolerance(tolerance['before'])}",
            f"etcd after: {format_tolerance(tolerance['after'])}",
        ]
    else:
        lines = ["etcd: the node has no member, so fault tolerance does not change"]
    entries = tuple((build_paragraph(line, indent=2),) for line in lines)
    return Block(
        build_paragraph("Check of etcd's quorum and the API servers: ", result), entries=entries
    )


def _render_blocked_pods(pods: list[BlockedPodData]) -> Block:
    heading = build_paragraph(Segment("The drain would wait for these Pods:", "warn"))
    lines = [
        Hint(f"{pod['pod']}: {pod['detail']}; ", load_hint(pod["hint"], pod.get("commands")))
        for pod in pods
    ]
    return build_list_block(heading, lines, "Pods")
