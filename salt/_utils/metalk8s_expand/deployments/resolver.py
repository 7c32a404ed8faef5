"""Select the deployment of a version, and check that it supports what is declared."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.interface.deployment import Deployment
from metalk8s_expand.deployments.metalk8s.deployment import MetalK8s
from metalk8s_expand.deployments.metalk8s.releases import OPTIONAL_ROLES
from metalk8s_expand.deployments.standalone.deployment import Standalone
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.file_server import FileServer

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


def find_role_blockers(files: FileServer, nodes: Sequence[NodeSpec]) -> dict[str, str]:
    """Return a message for each node whose saltenv lacks one of its roles, by node name.

    Only optional roles such as ``registry`` are checked, since not every MetalK8s version has them.
    """
    blockers = {}
    for node in nodes:
        saltenv_name = saltenv.format_saltenv(node.version)
        missing = [
            role
            for role in node.roles
            if role in OPTIONAL_ROLES
            and not OPTIONAL_ROLES[role].exists(files.has_sls, node.version)
        ]
        # A saltenv that cannot deploy at all is reported by find_saltenv_blockers, more helpfully.
        if missing and files.has_sls(saltenv.DEPLOY_NODE_SLS, saltenv_name):
            blockers[node.name] = (
                f"{node.name} is declared with the role {', '.join(missing)}, which the saltenv"
                f" {saltenv_name} does not have: declare other roles, or first upgrade MetalK8s"
            )
    return blockers
