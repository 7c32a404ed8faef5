"""Find out which adjustments ``expand`` would make to the deployment of a saltenv."""

from __future__ import annotations

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.saltenv_status import (
    Adjustment,
    AdjustmentState,
    SaltenvData,
)
from metalk8s_expand.deployments.metalk8s.adjustments.inspection import (
    SAMPLE_NAME,
    Inspection,
    inspect_deployment,
)
from metalk8s_expand.deployments.metalk8s.releases import is_known_release
from metalk8s_expand.platform.sanitize import sanitize

# A node with these roles needs every adjustment. The sample is never contacted.
SAMPLE_ROLES = (roles.MASTER, roles.ETCD, roles.INFRA)
SAMPLE_ADDRESS = "192.0.2.1"


def inspect_saltenv(cluster: ClusterContext, settings: Settings, version: str) -> Inspection:
    """Render the deployment of a sample node. This runs in a child process."""
    sample = NodeSpec(SAMPLE_NAME, version, SAMPLE_ROLES, taints=(), address=SAMPLE_ADDRESS)
    # The parent process is still using the connections of ``cluster``.
    return inspect_deployment(ClusterContext.from_opts(cluster.opts), settings, sample)


def describe_saltenv(version: str, inspection: Inspection) -> SaltenvData:
    def classify(is_adjusted: object, disrupts: bool) -> AdjustmentState:
        if inspection.has_failed:
            return AdjustmentState.UNKNOWN
        if disrupts:
            return AdjustmentState.UNAVAILABLE
        return AdjustmentState.APPLIES if is_adjusted else AdjustmentState.NOT_NEEDED

    states = {
        Adjustment.CONTROLLER_MANAGER: classify(
            inspection.skipped, inspection.kills_controller_manager
        ),
        Adjustment.COREDNS: classify(inspection.deferred, inspection.restarts_dns),
        Adjustment.ETCD_LEARNER: classify(True, not inspection.accepts_learner),
        Adjustment.UNCORDON: classify(inspection.skipped_uncordon, inspection.uncordons),
    }
    needs_reason = inspection.has_failed or AdjustmentState.UNAVAILABLE in states.values()
    return {
        "version": version,
        "known": is_known_release(version),
        "adjustments": {adjustment.value: state.value for adjustment, state in states.items()},
        "reason": sanitize(inspection.reason) if needs_reason else None,
    }
