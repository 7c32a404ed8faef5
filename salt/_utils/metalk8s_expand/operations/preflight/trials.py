"""Try on a host what its deployment will do: copy a file, resolve packages and run its checks.

A trial leaves nothing behind, and returns None if it does not apply to the host.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.presence import Preparation
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.operations.preflight.checks.context import (
    DNF_SCHEMA,
    CheckContext,
    CopyResult,
    DnfResult,
)
from metalk8s_expand.operations.preflight.findings import Finding
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.parsing.addresses import format_url, join_host_port
from metalk8s_expand.platform.remote import resolve_packages
from metalk8s_expand.platform.ssh.target import Target

if TYPE_CHECKING:
    from metalk8s_expand.platform.ssh.client import SshClient

# dnf downloads and indexes the metadata of all repositories, which can exceed 100 MB.
DNF_TIMEOUT_S = 180
# This is not a ``CheckName``: the deployment does not let other hosts skip these checks either.
CHECK = "deployment"
# The Python that the master's pre-flight script installs. An indented command may not apply.
PRE_FLIGHT_PACKAGE = re.compile(r"^(?:\$\w+ )?(?:yum|dnf) [\w -]* (python3[\d.]*)(?!\S)", re.M)


def try_copy(
    client: SshClient, target: Target, host: CheckContext, timeout: float
) -> CopyResult | None:
    if not host.needs_salt_ssh:
        return None
    try:
        return CopyResult(client.try_copy(target, timeout), is_conclusive=True)
    except UnreachableError as error:
        return CopyResult(error.message, is_conclusive=False)


def try_dnf(
    client: SshClient, target: Target, host: CheckContext, timeout: float
) -> DnfResult | None:
    if not host.profile.installs_packages or (host.preparation and host.has_software):
        return None
    try:
        request = json.dumps(_build_dnf_request(host))
        result = client.run_script(target, resolve_packages, request, timeout + DNF_TIMEOUT_S)
        return cast("DnfResult", result.require(DNF_SCHEMA))
    except resolve_packages.Inconclusive as error:
        return {"outcome": "unknown", "output": str(error)}
    except UnreachableError as error:
        return {"outcome": "unknown", "output": error.message}


def _build_dnf_request(host: CheckContext) -> dict[str, object]:
    requirements = host.profile.requirements
    package_set = requirements.package_sets.get(host.major_release)
    connections = host.facts.get("connections") or {}
    urls = [
        format_url("http", endpoint.host, endpoint.port)
        for endpoint in host.cluster.select_endpoints(CheckName.ARTIFACTS)
        if connections.get(join_host_port(endpoint.host, endpoint.port)) == ""
    ]
    if not package_set or host.distribution not in requirements.systems:
        raise resolve_packages.Inconclusive("the saltenv lists no packages for this system")
    if host.facts.get("uid") != 0:
        raise resolve_packages.Inconclusive("dnf needs root privileges")
    if not urls:
        raise resolve_packages.Inconclusive("the host reaches no repository of the cluster")
    script = ""
    if host.needs_salt_ssh and host.cluster.pre_flight:
        with suppress(OSError):
            script = Path(host.cluster.pre_flight).read_text(encoding="utf-8", errors="replace")
    conflicts = requirements.packages or {}
    return {
        "url": f"{urls[0]}/{package_set.path}",
        "packages": {
            **dict.fromkeys(PRE_FLIGHT_PACKAGE.findall(script), ""),
            **package_set.versions,
        },
        # Like the deployment, keep dnf from choosing a conflicting package as a dependency.
        "excluded": [name for name, versions in conflicts.items() if not versions],
        # The locks of an earlier deployment or preparation are wiped or replaced.
        "keeps_locks": not host.has_own_minion,
        "seconds": DNF_TIMEOUT_S,
    }


def run_deployment_checks(
    cluster: ClusterContext, nodes: Iterable[NodeSpec], preparations: Mapping[str, Preparation]
) -> list[Finding]:
    """These need a prepared host with an accepted minion. The others get them later in a run."""
    prepared = [
        node
        for node in nodes
        if node.name in preparations
        and not preparations[node.name].explain_gap(node)
        and cluster.keys().is_accepted(node.name)
    ]
    failures: dict[str, str] = {}
    for version in dict.fromkeys(node.version for node in prepared):
        hosts = [node for node in prepared if node.version == version]
        installer = resolve_deployment(cluster, version).installer
        failures.update(installer.check_prepared_hosts(cluster, hosts))
    wanted = "a host that passes the deployment's own checks"
    hint = "undo what has changed on the host since it was prepared"
    return [Finding(name, CHECK, failure, wanted, hint) for name, failure in failures.items()]
