"""Tell ``status`` which release each MetalK8s saltenv has, and which adjustments apply to it."""

from __future__ import annotations

import logging
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.metalk8s.adjustments.inspection import Adjustment, inspect_nodes
from metalk8s_expand.deployments.metalk8s.adjustments.known_states import SAMPLE_NAME
from metalk8s_expand.deployments.metalk8s.releases import is_known_release
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.salt.saltenv import PREFIX, format_saltenv
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

# A node with these roles needs every adjustment.
SAMPLE_ROLES = (roles.MASTER, roles.ETCD, roles.INFRA)


class AdjustmentState(StrEnum):
    """Whether ``expand`` would make an adjustment in a saltenv."""

    APPLIES = "applies"
    NOT_NEEDED = "not needed"
    UNAVAILABLE = "unavailable"
    UNKNOWN = "unknown"


_UNKNOWN = dict.fromkeys(Adjustment, AdjustmentState.UNKNOWN)


def describe_saltenvs(
    cluster: ClusterContext, settings: Settings, verbose: bool
) -> dict[str, dict[str, Any]]:
    """Only ``verbose`` renders the deployments, which takes longer than the rest of ``status``."""
    try:
        names = [name for name in cluster.files.saltenvs() if name.startswith(PREFIX)]
        versions = [name.removeprefix(PREFIX) for name in names]
        versions = [version for version in versions if detection.is_metalk8s(cluster, version)]
    except UnreachableError as error:
        log.warning("cannot list the saltenvs: %s", error.message)
        return {}
    described = {}
    for version in versions:
        states, reason = _UNKNOWN, "only verbose=True inspects the deployment"
        if verbose:
            states, reason = _inspect(cluster, settings, version)
        described[format_saltenv(version)] = {
            "version": version,
            "known": is_known_release(version),
            "adjustments": {key.value: state.value for key, state in states.items()},
            "reason": sanitize(reason) or None,
        }
    return described


def _inspect(
    cluster: ClusterContext, settings: Settings, version: str
) -> tuple[dict[Adjustment, AdjustmentState], str]:
    sample = NodeSpec(SAMPLE_NAME, version, SAMPLE_ROLES, taints=())
    try:
        inspection = inspect_nodes(cluster, settings, [sample])[SAMPLE_NAME]
    except ExpandError as error:
        return _UNKNOWN, error.message
    adjustments = inspection.adjustments
    if adjustments.inspection_error:
        return _UNKNOWN, adjustments.inspection_error
    state_ids = {
        Adjustment.CONTROLLER_MANAGER: adjustments.skipped,
        Adjustment.COREDNS: adjustments.deferred,
        Adjustment.ETCD_LEARNER: adjustments.registration,
        Adjustment.UNCORDON: adjustments.skipped_uncordon,
    }
    states = {
        key: AdjustmentState.APPLIES if ids else AdjustmentState.NOT_NEEDED
        for key, ids in state_ids.items()
    }
    states.update(dict.fromkeys(inspection.unavailable, AdjustmentState.UNAVAILABLE))
    return states, "; ".join(dict.fromkeys(inspection.unavailable.values()))
