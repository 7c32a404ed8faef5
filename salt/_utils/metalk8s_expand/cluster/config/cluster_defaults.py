"""Fill in settings that the operator omitted, using the cluster's own configuration.

The cluster provides the version, the Pod and Service networks, and the CA minion.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

from metalk8s_expand.cluster.config import cluster_values
from metalk8s_expand.cluster.config.cluster_values import ClusterConfiguration, SourcedValue
from metalk8s_expand.cluster.config.settings import (
    MISSING_VERSION_HINT,
    PILLAR,
    Settings,
    find_network_problems,
    raise_problems,
)
from metalk8s_expand.platform.errors import InvalidField
from metalk8s_expand.platform.parsing.reader import Problems

# For each network: its key in the declaration, its name in messages, and its key in the cluster's
# configuration.
NETWORKS = (
    ("pod_cidr", "Pod", cluster_values.POD),
    ("service_cidr", "Service", cluster_values.SERVICE),
)


def complete_settings(
    declared: Settings,
    cluster: ClusterConfiguration,
    read_version: Callable[[], SourcedValue | None],
) -> Settings:
    """Take the omitted version and networks from the cluster, and validate the result.

    ``read_version`` asks the API, and is not called if the pillar sets a default version.
    """
    contradictions = list(find_contradictions(declared, cluster))
    raise_problems(
        "the declaration contradicts the cluster", contradictions, code="network-mismatch"
    )
    fallbacks = cluster
    if not declared.defaults.version and (api_version := read_version()):
        fallbacks = cluster.with_value(cluster_values.VERSION, api_version)
    completed = fill_defaults(declared, fallbacks)
    problems: Problems = []
    for name, node in completed.nodes.items():
        path = f"{PILLAR}:nodes:{name}"
        if not node.version:
            missing = InvalidField(f"{path}:version", None, "is missing", MISSING_VERSION_HINT)
            problems.append(missing)
        # Check the address again, now that the cluster's own networks are known.
        problems.extend(find_network_problems(completed, f"{path}:address", node))
    raise_problems("the declaration is not complete", problems, code="invalid-declaration")
    return dataclasses.replace(completed, cluster=cluster)


def fill_defaults(declared: Settings, cluster: ClusterConfiguration) -> Settings:
    """Like ``complete_settings``, without the validation."""
    version = declared.defaults.version or cluster.single(cluster_values.VERSION)
    return dataclasses.replace(
        declared,
        nodes={
            name: node if node.version else dataclasses.replace(node, version=version)
            for name, node in declared.nodes.items()
        },
        defaults=dataclasses.replace(declared.defaults, version=version or None),
        pod_cidr=declared.pod_cidr or cluster.single(cluster_values.POD) or None,
        service_cidr=declared.service_cidr or cluster.single(cluster_values.SERVICE) or None,
        ca_minion=cluster.single(cluster_values.CA_MINION),
    )


def list_declared_values(declared: Settings) -> ClusterConfiguration:
    """Return the networks and default version that the operator's pillar sets, with their paths."""
    values = {}
    for name, _, key in NETWORKS:
        cidr = getattr(declared, name)
        if cidr:
            values[key] = SourcedValue((cidr,), f"{PILLAR}:networks:{name}")
    if declared.defaults.version:
        source = f"{PILLAR}:defaults:version"
        values[cluster_values.VERSION] = SourcedValue((declared.defaults.version,), source)
    return ClusterConfiguration(values)


def find_contradictions(
    declared: Settings, cluster: ClusterConfiguration
) -> Iterator[InvalidField]:
    for name, label, key in NETWORKS:
        declared_cidr = getattr(declared, name)
        actual = cluster.values.get(key)
        if declared_cidr and actual and declared_cidr not in actual.items:
            message = f"is not the {label} network of the cluster, which is {actual}"
            hint = "remove the key, or correct it"
            yield InvalidField(f"{PILLAR}:networks:{name}", declared_cidr, message, hint)
