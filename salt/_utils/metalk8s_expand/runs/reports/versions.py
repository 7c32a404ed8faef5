"""Read the versions that a bug report needs."""

from __future__ import annotations

import logging

from metalk8s_expand import __version__, supported
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

# The version of each component, or None if it could not be read.
Versions = dict[str, str | None]


def read_versions(cluster: ClusterContext | None) -> Versions:
    """Without a cluster, return only those of the Salt master."""
    versions: Versions = {
        "metalk8s_expand": __version__,
        "metalk8s": None,
        "salt": supported.read_salt_version(),
        "kubernetes": None,
        "etcd": None,
    }
    if cluster is None:
        return versions
    # After one timeout, the other requests would only add theirs. The bug that is being
    # reported may strike here too.
    try:
        if version := cluster.version():
            versions["metalk8s"] = version.items[0]
        if server := cluster.kube.request("GET", "/version"):
            versions["kubernetes"] = sanitize(server.get("gitVersion"))
        if etcd := cluster.connect_etcd():
            versions["etcd"] = sanitize(etcd.read_version())
    except Exception as error:
        log.info("the report lacks some versions, because of %s", type(error).__name__)
    return versions
