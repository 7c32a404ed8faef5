"""Run the deployment's own host checks on prepared hosts, for which it would skip them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.preparation import Preparation
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.operations.preflight.findings import Finding

# This is not a ``CheckName``: the deployment does not let other hosts skip these checks either.
CHECK = "deployment"


def run_deployment_checks(
    cluster: ClusterContext, nodes: Iterable[NodeSpec], preparations: Mapping[str, Preparation]
) -> list[Finding]:
    """Return an error for each host that fails. One that is yet to be prepared is checked then."""
    nodes_by_version: dict[str, list[NodeSpec]] = {}
    for node in nodes:
        if node.name in preparations and preparations[node.name].explain_gap(node) is None:
            nodes_by_version.setdefault(node.version, []).append(node)
    failures: dict[str, str] = {}
    for version, prepared in nodes_by_version.items():
        installer = resolve_deployment(cluster, version).installer
        failures.update(installer.check_prepared_hosts(cluster, prepared))
    wanted = "a host that passes the deployment's own checks"
    hint = "undo what has changed on the host since it was prepared"
    return [Finding(name, CHECK, failure, wanted, hint) for name, failure in failures.items()]
