"""The JSON form of an expansion plan.

``plan`` and dry runs return these dictionaries, and the master caches them so that a later run can
report what has changed. The keys are part of the public interface.

A wave is a group of nodes that are deployed with the same concurrency.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypedDict

from metalk8s_expand.cluster.workloads.loss_rules import LossData
from metalk8s_expand.deployments.interface.traits import AdjustmentsData
from metalk8s_expand.operations.preflight.findings import PreflightData
from metalk8s_expand.platform.errors import ErrorData
from metalk8s_expand.platform.messages import ProblemData
from metalk8s_expand.runs.steps import PlannedStepData

CONTROL_PLANE_WAVE = "control plane"
WORKER_WAVE = "workers"
# The title of the workers' wave if it has to wait for the first control-plane node.
DELAYED_WORKER_WAVE = "then workers"
# These start once the waves before them have ended.
WORKING_WAVE = "working workers"
DRAINED_WAVE = "drained nodes"


class SshData(TypedDict):
    """How the master connects to a host; see ``SshSpec``."""

    host: str
    port: int
    user: str
    key_path: str
    sudo: bool
    host_key: str | None


class ChangeData(TypedDict):
    """A field in which a Node object differs from what the pillar declares for that node."""

    path: str
    # The current value, or None if the field is absent.
    found: str | None
    # The declared value, or None if the field will be removed.
    wanted: str | None


class NodePlanData(TypedDict):
    """The plan for one node; see ``NodePlan``."""

    node: str
    address: str
    profile: str | None
    roles: list[str]
    # Those of the roles that a deployed node lacks. Plans of earlier releases do not have this key.
    added_roles: list[str]
    version: str
    # Whether its host is prepared already; has to be prepared again; has a Node; and has ever run
    # a kubelet. Plans of earlier releases do not have these keys.
    prepared: bool
    prepared_before: bool
    registered: bool
    deployed: bool
    ssh: SshData
    # The preflight checks to skip.
    skip: list[str]
    steps: list[PlannedStepData]
    problems: list[str]
    # What to do if the problems persist, or an empty string.
    remedy: str
    changes: list[ChangeData]
    # Why the node is rejected, if it is.
    refused: str | None
    # The commands in the messages above. Plans of earlier releases do not have this key.
    commands: list[str]
    adjustments: AdjustmentsData


class _RequiredWaveData(TypedDict):
    title: str
    # The maximum number of these nodes that are deployed concurrently.
    at_once: int
    nodes: list[str]


class WaveData(_RequiredWaveData, total=False):
    """A group of nodes whose deployments start in order, with at most ``at_once`` running."""

    # The requested ``max_parallel``. Present only if the Salt master cannot run that many
    # deployments at once, so that ``at_once`` is lower.
    wanted: int


class PlanContent(TypedDict):
    """The JSON form of a plan, without the digest that is computed from it."""

    waves: list[WaveData]
    control_plane: list[NodePlanData]
    workers: list[NodePlanData]
    # The selected nodes that need nothing.
    unchanged: list[str]
    # The node that joins alone before the others, if any.
    canary: str | None
    # Follow-up work that earlier runs left unfinished, such as a restart of CoreDNS: node names by
    # kind of work.
    pending_work: dict[str, list[str]]
    # The nodes whose API proxy the run updates, if it is outdated after the nodes' steps.
    api_proxies: list[str]
    # The final checks that earlier runs have not passed.
    pending_checks: list[str]
    # Plans of earlier releases do not have this key.
    accepted_losses: list[LossData]


class PlanData(PlanContent):
    """The JSON form of a plan, with the hash that ``expand plan=DIGEST`` uses to identify it."""

    digest: str


class PreviewData(PlanData, total=False):
    """The result of ``plan``, or of ``expand`` with ``dry_run=True``."""

    # These keys record the request, so that ``expand plan=DIGEST`` can repeat it.
    asked: Sequence[str] | None
    max_parallel: int | None
    declaration: dict[str, object]
    redeploy: bool
    accept_loss: str | None
    drain_timeout_s: float
    warnings: list[str]
    warning_details: list[ProblemData]
    # The result of the host checks, if they were run.
    preflight: PreflightData
    # The first error that would stop ``expand`` from starting.
    refusal: ErrorData | None
    # The exit code of that error, or 0.
    retcode: int
    dry_run: bool


class SharedChangeData(ChangeData):
    """A change to one field of a Node object, with the names of all nodes that get this change."""

    nodes: list[str]
