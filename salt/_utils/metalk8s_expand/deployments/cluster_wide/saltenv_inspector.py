"""Inspect the saltenvs for ``status``, within a time limit.

Rendering takes seconds, and a template or an external pillar can block indefinitely. Each saltenv
is therefore rendered in a child process, while ``status`` reads the cluster.
"""

from __future__ import annotations

import logging
from functools import partial

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.interface.traits import Adjustment, AdjustmentState, SaltenvData
from metalk8s_expand.deployments.metalk8s.adjustments.inspection import (
    Inspection,
    inspect_deployment,
)
from metalk8s_expand.deployments.metalk8s.adjustments.known_states import (
    SAMPLE_ADDRESS,
    SAMPLE_NAME,
)
from metalk8s_expand.deployments.metalk8s.releases import is_known_release
from metalk8s_expand.platform.child_process import ChildCall
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)


# For all saltenvs together.
TIMEOUT_S = 20

# A node with these roles needs every adjustment. The sample is never contacted.
SAMPLE_ROLES = (roles.MASTER, roles.ETCD, roles.INFRA)


class SaltenvInspector:
    """Inspects all MetalK8s saltenvs in the background. The caller must ``close`` it."""

    def __init__(self, cluster: ClusterContext, settings: Settings, clock: Clock) -> None:
        self._clock = clock
        self._deadline = clock.monotonic() + TIMEOUT_S
        self._children = {
            version: ChildCall(
                partial(inspect_saltenv, cluster, settings, version), calls_salt=True
            )
            for version in _list_versions(cluster)
        }

    def collect(self) -> dict[str, SaltenvData]:
        """Wait for the results, and return them by saltenv. Call this only once."""
        return {
            saltenv.format_saltenv(version): describe_saltenv(version, self._wait_for(child))
            for version, child in self._children.items()
        }

    def close(self) -> None:
        for child in self._children.values():
            child.cancel()

    def _wait_for(self, child: ChildCall[Inspection]) -> Inspection:
        if not child.is_done(wait_s=max(self._deadline - self._clock.monotonic(), 0)):
            reason = f"{saltenv.ORCHESTRATION} did not render within {TIMEOUT_S} s"
            return Inspection(reason=reason, has_failed=True)
        try:
            return child.result()
        except ExpandError as error:
            return Inspection(reason=error.message, has_failed=True)


def _list_versions(cluster: ClusterContext) -> list[str]:
    """Return the version of each saltenv that has MetalK8s's own deployment."""
    try:
        names = [name for name in cluster.files.saltenvs() if name.startswith(saltenv.PREFIX)]
        versions = [name.removeprefix(saltenv.PREFIX) for name in names]
        return [version for version in versions if detection.is_metalk8s(cluster, version)]
    except UnreachableError as error:
        log.warning("cannot list the saltenvs: %s", error.message)
        return []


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
