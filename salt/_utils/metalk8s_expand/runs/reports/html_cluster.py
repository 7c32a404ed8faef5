"""Build the section of the HTML report that shows the cluster before and after the run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.runs.reports.cluster_state import READY
from metalk8s_expand.runs.reports.node_outcomes import NodeOutcome
from metalk8s_expand.runs.reports.schema import (
    ClusterChangeData,
    ClusterStateData,
    MemberData,
    NodeStateData,
)

# A larger group is drawn as one dot per node, with cards for only a few failed nodes.
MAX_CARDS = 24
MAX_FAILED_CARDS = 6
_INTERRUPTED = (NodeOutcome.FAILED, NodeOutcome.STOPPED)


class Tier(StrEnum):
    """The headings under which the HTML report's diagram groups nodes, in display order."""

    CONTROL_PLANE = "Control plane"
    INFRA = "Infra"
    WORKERS = "Workers"
    OTHER = "Other nodes"


@dataclass(frozen=True)
class NodeCard:
    """The box or dot that represents one node in the HTML report's diagram of the cluster."""

    name: str
    outcome: NodeOutcome
    is_ready: bool
    roles: list[str]
    # The node's taints, abbreviated.
    taints: list[str]
    # A description of the node's etcd member, if it has one.
    member: str | None
    # For example "not ready" or "cordoned".
    warnings: list[str]


@dataclass(frozen=True)
class NodeGroup:
    """The nodes under one heading, such as "Workers", in the report's diagram of the cluster."""

    title: Tier
    node_count: int
    cards: list[NodeCard]
    # All nodes of a large group. Empty for a small one.
    dots: list[NodeCard]
    # The number of nodes with each outcome, as text.
    summary: str


@dataclass(frozen=True)
class Panel:
    """A diagram of the cluster's nodes and etcd members, either before or after the run."""

    title: str
    node_count: int
    etcd_summary: str
    # Each etcd member with its description.
    members: list[tuple[MemberData, str]]
    groups: list[NodeGroup]

    @property
    def is_large(self) -> bool:
        return any(group.dots for group in self.groups)


@dataclass(frozen=True)
class NodeRow:
    """One node's row in the table that compares the cluster before and after the run."""

    name: str
    outcome: NodeOutcome
    # A description of the node's etcd member, if it has one.
    member: str | None
    before: NodeStateData | None
    after: NodeStateData | None


@dataclass(frozen=True)
class ClusterSection:
    """The template data for the report's section "The cluster before and after"."""

    panels: list[Panel]
    rows: list[NodeRow]
    # The outcomes that occur, for the legend.
    outcomes: list[NodeOutcome]
    # False if the cluster could not be read after the run.
    has_final_state: bool
    is_unchanged: bool


def build_cluster_section(
    cluster: ClusterChangeData, run_outcomes: Mapping[str, NodeOutcome]
) -> ClusterSection | None:
    """Build the template data that compares the cluster before and after a run.

    ``run_outcomes`` says what the run did to each node. Return None if the report lacks the state
    of the cluster before the run.
    """
    before = cluster["before"]
    after = cluster["after"]
    if before is None:
        return None
    nodes_before = _index_nodes(before)
    nodes_after = _index_nodes(after) if after else {}

    # Show what happened to each Node object, which can differ from what the run intended.
    outcomes = {}
    for name in sorted({*nodes_before, *nodes_after}):
        outcome = run_outcomes.get(name, NodeOutcome.UNCHANGED)
        if after is not None and name not in nodes_after:
            outcome = NodeOutcome.REMOVED
        elif name not in nodes_before and outcome not in _INTERRUPTED:
            outcome = NodeOutcome.ADDED
        elif outcome in (NodeOutcome.REMOVED, NodeOutcome.SKIPPED):
            outcome = NodeOutcome.UNCHANGED
        outcomes[name] = outcome

    is_unchanged = after is not None and _is_same_state(before, after)
    panels = []
    if not is_unchanged:
        # The "Before" panel highlights removed nodes, and the "After" panel all other outcomes.
        removed = {name: each for name, each in outcomes.items() if each is NodeOutcome.REMOVED}
        panels.append(_build_panel("Before", before, removed))
    if after is not None:
        title = "Before and after" if is_unchanged else "After"
        panels.append(_build_panel(title, after, outcomes))

    members = _describe_members(after or before)
    rows = []
    for name, outcome in outcomes.items():
        member = members.get(name)
        rows.append(NodeRow(name, outcome, member, nodes_before.get(name), nodes_after.get(name)))
    order = list(NodeOutcome)
    rows.sort(key=lambda row: order.index(row.outcome))
    return ClusterSection(
        panels=panels,
        rows=rows,
        outcomes=sorted(set(outcomes.values()), key=order.index),
        has_final_state=after is not None,
        is_unchanged=is_unchanged,
    )


def count_voters(members: Sequence[MemberData]) -> int:
    """Count the etcd members that are not learners."""
    return sum(not member["learner"] for member in members)


def describe_etcd_health(members: Sequence[MemberData]) -> str:
    """Describe etcd's fault tolerance, and mention unhealthy voters and learners if it has any."""
    voter_count = count_voters(members)
    healthy_count = count_voters([member for member in members if member["healthy"] is True])
    parts = []
    if healthy_count != voter_count:
        parts.append(f"{healthy_count} healthy")
    if len(members) > voter_count:
        parts.append(format_count(len(members) - voter_count, "learner"))
    tolerated_failures = -1
    if voter_count:
        tolerated_failures = healthy_count - quorum.compute_quorum(voter_count)
    parts.append(format_fault_tolerance(tolerated_failures))
    return ", ".join(parts)


def format_fault_tolerance(tolerated_failures: int) -> str:
    """Say how many more failures etcd survives. A negative number means that it has no quorum."""
    if tolerated_failures < 0:
        return "has no quorum"
    if tolerated_failures == 0:
        return "survives no failure"
    return f"survives {format_count(tolerated_failures, 'failure')}"


def _index_nodes(state: ClusterStateData) -> dict[str, NodeStateData]:
    return {node["name"]: node for node in state["nodes"]}


def _is_same_state(before: ClusterStateData, after: ClusterStateData) -> bool:
    """Return whether the Nodes and etcd members are the same, ignoring etcd's database sizes.

    Those sizes always differ.
    """
    members_before = [{**member, "db_size": None} for member in before["etcd"] or ()]
    members_after = [{**member, "db_size": None} for member in after["etcd"] or ()]
    return before["nodes"] == after["nodes"] and members_before == members_after


def _build_panel(title: str, state: ClusterStateData, outcomes: Mapping[str, NodeOutcome]) -> Panel:
    member_descriptions = _describe_members(state)
    cards_by_tier: dict[Tier, list[NodeCard]] = {tier: [] for tier in Tier}
    for node in state["nodes"]:
        outcome = outcomes.get(node["name"], NodeOutcome.UNCHANGED)
        card = _build_card(node, outcome, member_descriptions.get(node["name"]))
        cards_by_tier[_choose_tier(node)].append(card)

    members = state["etcd"]
    if members is None:
        etcd_summary = "etcd did not respond."
    else:
        voters = format_count(count_voters(members), "voter")
        etcd_summary = f"etcd: {voters}, {describe_etcd_health(members)}"
    return Panel(
        title=title,
        node_count=len(state["nodes"]),
        etcd_summary=etcd_summary,
        members=[(member, _describe_member(member)) for member in members or ()],
        groups=[_build_group(tier, cards) for tier, cards in cards_by_tier.items() if cards],
    )


def _build_card(node: NodeStateData, outcome: NodeOutcome, member: str | None) -> NodeCard:
    taints = []
    for taint in node["taints"]:
        taints.append(taint.removeprefix(roles.LABEL_PREFIX).removesuffix(":NoSchedule"))
    is_ready = node["state"] == READY
    warnings = []
    if not is_ready:
        warnings.append(node["state"])
    if node["cordoned"]:
        warnings.append("cordoned")
    return NodeCard(node["name"], outcome, is_ready, node["roles"], taints, member, warnings)


def _build_group(tier: Tier, cards: list[NodeCard]) -> NodeGroup:
    outcome_counts = Counter(card.outcome for card in cards)
    parts = [f"{count:,} {outcome}" for outcome, count in outcome_counts.most_common()]
    not_ready_count = sum(not card.is_ready for card in cards)
    if not_ready_count:
        parts.append(f"{not_ready_count:,} not ready")
    summary = ", ".join(parts)

    if len(cards) <= MAX_CARDS:
        return NodeGroup(tier, len(cards), cards=cards, dots=[], summary=summary)
    failed = [card for card in cards if card.outcome in _INTERRUPTED]
    return NodeGroup(tier, len(cards), cards=failed[:MAX_FAILED_CARDS], dots=cards, summary=summary)


def _choose_tier(node: NodeStateData) -> Tier:
    node_roles = set(node["roles"])
    if node_roles & {roles.BOOTSTRAP, roles.MASTER, roles.ETCD}:
        return Tier.CONTROL_PLANE
    if roles.INFRA in node_roles:
        return Tier.INFRA
    if roles.NODE in node_roles:
        return Tier.WORKERS
    return Tier.OTHER


def _describe_members(state: ClusterStateData) -> dict[str, str]:
    return {member["name"]: _describe_member(member) for member in state["etcd"] or ()}


def _describe_member(member: MemberData) -> str:
    if member["learner"]:
        role = "learner"
    elif member["leads"]:
        role = "leader"
    else:
        role = "voter"
    if member["healthy"] is True:
        return role
    if member["healthy"] is False:
        return f"{role}, not healthy"
    return f"{role}, health unknown"
