"""What ``status`` and ``health`` have found. Both their text and their JSON are made from it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from metalk8s_expand.cluster.certificates.expiry import ExpirySummary
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.presence import Preparation
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import SaltenvData
from metalk8s_expand.operations.queue.rules import Request
from metalk8s_expand.operations.status.overview import Overview
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Problem, serialize_details, serialize_texts
from metalk8s_expand.runs.reports.render import HistoryEntry


class NodeState(StrEnum):
    # The pillar declares the node, but it has no Node object.
    NOT_REGISTERED = "not registered"
    # The Node object exists, but no kubelet has reported for it yet.
    NOT_DEPLOYED = "registered, not deployed"
    # The active run is working on the node.
    IN_PROGRESS = "in progress"
    NOT_READY = "not ready"
    # The cordon is the node's only problem.
    CORDONED = "cordoned"
    READY = "ready"
    # The Node object is being deleted.
    TERMINATING = termination.STATE


class JudgedNode(NamedTuple):
    state: NodeState
    roles: Sequence[str]
    problems: list[Problem]

    def as_dict(self) -> dict[str, Any]:
        return {
            "state": self.state.value,
            "roles": list(self.roles),
            "problems": serialize_texts(self.problems),
            "problem_details": serialize_details(self.problems),
        }


@dataclass(frozen=True)
class Status:
    overview: Overview
    declared: Mapping[str, NodeSpec]
    # The declared nodes, and then the other Nodes, such as the bootstrap node.
    nodes: Mapping[str, JudgedNode]
    # What each host was prepared for, even partly or without being declared.
    preparations: Mapping[str, Preparation]
    # Empty if they were not requested.
    certificates: Mapping[str, ExpirySummary]
    requests: Sequence[Request]
    history: Sequence[HistoryEntry]
    # The saltenvs that have MetalK8s's own deployment.
    saltenvs: Mapping[str, SaltenvData]
    warnings: Sequence[Problem]
    # A mistake in the pillar.
    error: ExpandError | None

    def explain_gap(self, name: str) -> str | None:
        """Return why a prepared host has to be prepared again, if it is declared."""
        node = self.declared.get(name)
        return self.preparations[name].explain_gap(node) if node else None


@dataclass(frozen=True)
class Health:
    overview: Overview
    declared_count: int
    checked_count: int
    # The checked nodes whose hosts are prepared, and have not joined yet.
    prepared: Sequence[str]
    certificates: Mapping[str, ExpirySummary]
    history: Sequence[HistoryEntry]
    warnings: Sequence[Problem]
    # What the checks did not cover.
    untested: Sequence[Problem]
    # It lists the problems of an unhealthy cluster.
    error: ExpandError | None
