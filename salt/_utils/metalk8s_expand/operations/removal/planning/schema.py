"""The plan of a removal, as it appears in JSON output and in reports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypedDict, final

from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPodData
from metalk8s_expand.cluster.workloads.losses import LossData
from metalk8s_expand.cluster.workloads.placement import UnschedulablePod
from metalk8s_expand.platform.problems import ProblemData
from metalk8s_expand.runs.steps import PlannedStepData


class ToleranceChangeData(TypedDict):
    """How many member failures etcd can survive, before and after the node's member is removed.

    Each value is a result of ``etcd.quorum.compute_tolerance``.
    """

    before: Mapping[str, object]
    after: Mapping[str, object]


class GuardData(TypedDict):
    """The result of checking that the cluster keeps working without the node."""

    # Whether the check passed: etcd keeps its quorum, and an API server remains.
    agrees: bool
    problems: list[str]
    # None if the node has no etcd member.
    etcd: ToleranceChangeData | None
    # The other Ready Nodes that run an API server.
    api_servers: list[str]


class FindingsData(TypedDict):
    """What speaks against the removal of one node, or of all."""

    # The message of each blocker.
    refused: list[str]
    # The code of each blocker, in the order of ``refused``.
    refusal_codes: list[str]
    # The commands that ``refused`` suggests.
    commands: list[str]
    warnings: list[str]
    warning_details: list[ProblemData]
    accepted_losses: list[LossData]
    blocked_pods: list[BlockedPodData]
    unschedulable_pods: list[UnschedulablePod]


class NodeRemovalPlanData(FindingsData):
    node: str
    roles: list[str]
    # Whether the operator has stated that the host is permanently off, so that it is not reset.
    given_up: bool
    steps: list[PlannedStepData]
    guard: GuardData | None


class SummaryData(FindingsData):
    """The keys that a plan has for any number of nodes."""

    next_command: str | None
    # What the operator can do instead of that command.
    remedy: str | None
    pending_work: dict[str, list[str]]


@final
class SinglePlanData(NodeRemovalPlanData, SummaryData):
    """The plan for one name."""


@final
class BatchPlanData(SummaryData):
    """The plan for several names."""

    # In the order in which they leave.
    nodes: list[NodeRemovalPlanData]
    max_parallel: int


RemovalPlanData = SinglePlanData | BatchPlanData
