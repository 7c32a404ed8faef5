"""Fill in what the declaration omits from the cluster's own configuration."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

from metalk8s_expand.config import cluster_values
from metalk8s_expand.config.cluster_values import ClusterConfiguration, SourcedValue
from metalk8s_expand.config.settings import (
    NO_VERSION,
    PILLAR,
    Settings,
    find_network_problems,
    raise_problems,
)
from metalk8s_expand.errors import InvalidField
from metalk8s_expand.parsing.reader import Problems

# The key of the declaration, its title, and the key of the cluster's configuration.
NETWORKS = (
    ("pod_cidr", "Pod", cluster_values.POD),
    ("service_cidr", "Service", cluster_values.SERVICE),
)


def complete_settings(
    declared: Settings, known: ClusterConfiguration, version: Callable[[], SourcedValue | None]
) -> Settings:
    """Return the declaration with the cluster's values where the operator states none.

    ``version`` returns the version that the API tells; it is not called if the declaration has a
    default.
    Raises SettingsError with every contradiction and every node without a version.
    """
    raise_problems(
        "the declaration contradicts the cluster", list(find_contradictions(declared, known))
    )
    told = None if declared.terms.version else version()
    filled = fill_defaults(
        declared, known.with_value(cluster_values.VERSION, told) if told else known
    )
    # What the declaration lacks, and addresses inside of the cluster's own networks.
    problems: Problems = []
    for name, node in filled.nodes.items():
        path = f"{PILLAR}:nodes:{name}"
        if not node.version:
            problems.append(InvalidField(f"{path}:version", None, "is missing", NO_VERSION))
        problems.extend(find_network_problems(filled, f"{path}:address", node))
    raise_problems("the declaration is not complete", problems)
    return dataclasses.replace(filled, cluster=known)


def fill_defaults(declared: Settings, known: ClusterConfiguration) -> Settings:
    """Return the declaration with the cluster's values where the operator states none."""
    version = declared.terms.version or known.single(cluster_values.VERSION)
    return dataclasses.replace(
        declared,
        nodes={
            name: node if node.version else dataclasses.replace(node, version=version)
            for name, node in declared.nodes.items()
        },
        terms=dataclasses.replace(declared.terms, version=version or None),
        pod_cidr=declared.pod_cidr or known.single(cluster_values.POD) or None,
        service_cidr=declared.service_cidr or known.single(cluster_values.SERVICE) or None,
        ca_minion=known.single(cluster_values.CA_MINION),
    )


def list_declared_values(declared: Settings) -> ClusterConfiguration:
    """Return the values of the cluster's configuration that the operator states."""
    values = {}
    for name, _, key in NETWORKS:
        cidr = getattr(declared, name)
        if cidr:
            values[key] = SourcedValue((cidr,), f"{PILLAR}:networks:{name}")
    if declared.terms.version:
        source = f"{PILLAR}:defaults:version"
        values[cluster_values.VERSION] = SourcedValue((declared.terms.version,), source)
    return ClusterConfiguration(values)


def find_contradictions(declared: Settings, known: ClusterConfiguration) -> Iterator[InvalidField]:
    """Yield each declared network that is not the cluster's, with both values and sources."""
    for name, title, key in NETWORKS:
        stated, found = getattr(declared, name), known.values.get(key)
        if stated and found and stated not in found.items:
            message = f"is not the {title} network of the cluster, which is {found}"
            remedy = "remove the key, or correct it; salt-run metalk8s_expand.status shows both"
            yield InvalidField(f"{PILLAR}:networks:{name}", stated, message, remedy)
