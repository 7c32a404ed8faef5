"""Tell which deployment a saltenv contains. A missing saltenv contains neither.

Only the existence of states counts, so a file that cannot be parsed does not change the answer. The
file server caches its lookups for the whole command, and raises UnreachableError if it fails.
"""

from __future__ import annotations

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.standalone.sls_names import RENEWAL
from metalk8s_expand.platform.salt.saltenv import ORCHESTRATION, format_saltenv


def is_standalone(cluster: ClusterContext, version: str) -> bool:
    """Return whether the saltenv has an orchestration that only this project ships."""
    return cluster.files.has_sls(RENEWAL, format_saltenv(version))


def is_metalk8s(cluster: ClusterContext, version: str) -> bool:
    """Return whether the saltenv deploys nodes with states other than this project's."""
    can_deploy = cluster.files.has_sls(ORCHESTRATION, format_saltenv(version))
    return can_deploy and not is_standalone(cluster, version)
