"""Select the deployment of a version."""

from __future__ import annotations

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.interface.deployment import Deployment
from metalk8s_expand.deployments.metalk8s.deployment import MetalK8s
from metalk8s_expand.deployments.standalone.deployment import Standalone

_METALK8S = MetalK8s()
_STANDALONE = Standalone()
DEPLOYMENTS: tuple[Deployment, ...] = (_METALK8S, _STANDALONE)


def resolve_deployment(cluster: ClusterContext, version: str) -> Deployment:
    """Return the deployment in the saltenv of a version. The answer lasts for the whole command.

    A missing saltenv counts as standalone, and the plan rejects deploying from it. Raises
    UnreachableError if the file server cannot be read.
    """
    return _METALK8S if detection.is_metalk8s(cluster, version) else _STANDALONE


def ensure_deployable(cluster: ClusterContext, settings: Settings) -> None:
    """Raise SettingsError if a node's deployment does not support its declaration."""
    for deployment in DEPLOYMENTS:
        deployment.ensure_supported(cluster, settings)
