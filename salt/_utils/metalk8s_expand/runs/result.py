"""What an expansion or a removal returns, and how several results become one report."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypedDict

from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.problems import Problem, ProblemData
from metalk8s_expand.runs.reports.phases import PhaseData
from metalk8s_expand.runs.reports.report import Report
from metalk8s_expand.runs.reports.schema import ClusterStateData, FollowUpData


class ReportDetails(TypedDict, total=False):
    """The keys of a report that not every kind of operation has."""

    follow_up: list[FollowUpData]
    accepted_losses: Sequence[Mapping[str, object]]
    unrecovered_workloads: Sequence[Mapping[str, object]]
    # Those of an expansion. ``untested`` is what its final checks did not cover.
    untested: list[str]
    untested_details: list[ProblemData]
    unchanged_nodes: list[str]
    planned_work: dict[str, list[str]]
    # How the Nodes differed from the declaration: ``path``, ``found``, ``wanted`` and ``nodes``.
    changes: Sequence[Mapping[str, object]]
    # The selected hosts that are prepared after a preparation.
    prepared: list[str]
    # The keys of a removal.
    plan: Mapping[str, object]
    blocked_pods: Sequence[Mapping[str, object]]
    removed: str
    removed_nodes: list[str]
    # Those of a replacement.
    replacement: Mapping[str, object]
    replaced: str


@dataclass(frozen=True)
class OperationResult:
    """What one or more operations of a run have done."""

    report: Report
    # Whether there was nothing to do.
    is_unchanged: bool
    phases: Sequence[PhaseData]
    details: ReportDetails
    # What planning saw. Reading it apart from planning would list all Nodes once more.
    cluster_before: ClusterStateData | None

    def combine(self, later: OperationResult) -> OperationResult:
        """Add the result of a later operation of another kind.

        A node that both worked on has two entries. The first failure sets the exit code.
        """
        shared_keys = self.details.keys() & later.details.keys()
        assert shared_keys <= {"follow_up"}, "details would be overwritten"
        follow_up = [*self.details.get("follow_up", ()), *later.details.get("follow_up", ())]
        report = replace(
            later.report,
            nodes=self.report.nodes + later.report.nodes,
            ok=self.report.ok and later.report.ok,
            retcode=self.report.retcode or later.report.retcode,
            notes=tuple(dict.fromkeys(self.report.notes + later.report.notes)),
            error=self.report.error or later.report.error,
            snapshot=self.report.snapshot or later.report.snapshot,
        )
        return OperationResult(
            report,
            is_unchanged=self.is_unchanged and later.is_unchanged,
            phases=[*self.phases, *later.phases],
            details={**self.details, **later.details, "follow_up": follow_up},
            cluster_before=self.cluster_before,
        )

    def with_details(self, details: ReportDetails) -> OperationResult:
        return replace(self, details={**self.details, **details})

    def with_notes(self, *notes: Problem) -> OperationResult:
        return replace(self, report=replace(self.report, notes=(*self.report.notes, *notes)))

    def with_failure(self, error: ExpandError) -> OperationResult:
        if not self.report.ok:
            return self
        return replace(
            self, report=replace(self.report, ok=False, retcode=error.retcode, error=error)
        )
