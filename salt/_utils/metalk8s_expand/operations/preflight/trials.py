"""Try on a host what its deployment will do: copy a file, resolve packages and run its checks.

Both depend on the host's facts, and leave nothing behind. A trial that does not apply returns
None.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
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

# dnf downloads and indexes the metadata of all repositories, which can exceed 100 MB.
DNF_TIMEOUT_S = 180

# This is not a ``CheckName``: the deployment does not let other hosts skip these checks either.
CHECK = "deployment"


if TYPE_CHECKING:
    from metalk8s_expand.platform.ssh.client import SshClient


def try_copy(
    client: SshClient, target: Target, host: CheckContext, timeout: float
) -> CopyResult | None:
    """Copy a file to the host, if salt-ssh will."""
    if not host.needs_salt_ssh:
        return None
    try:
        return CopyResult(client.try_copy(target, timeout), is_conclusive=True)
    except UnreachableError as error:
        return CopyResult(error.message, is_conclusive=False)


def try_dnf(
    client: SshClient, target: Target, host: CheckContext, timeout: float
) -> DnfResult | None:
    """Let dnf resolve the packages of the node's saltenv, unless a preparation installed them."""
    if not host.profile.installs_packages or (host.preparation and host.has_software):
        return None
    requirements = host.profile.requirements
    package_set = requirements.package_sets.get(host.major_release)
    if not package_set or host.distribution not in requirements.systems:
        return {"outcome": "unknown", "output": "the saltenv lists no packages for this system"}
    if host.facts.get("uid") != 0:
        return {"outcome": "unknown", "output": "dnf needs root privileges"}
    connections = host.facts.get("connections") or {}
    reached_urls = [
        format_url("http", endpoint.host, endpoint.port)
        for endpoint in host.cluster.select_endpoints(CheckName.ARTIFACTS)
        if connections.get(join_host_port(endpoint.host, endpoint.port)) == ""
    ]
    if not reached_urls:
        return {"outcome": "unknown", "output": "the host reaches no repository of the cluster"}
    request = {
        "url": f"{reached_urls[0]}/{package_set.path}",
        "packages": {**dict.fromkeys(_list_pre_flight_packages(host), ""), **package_set.versions},
        # Like the deployment, keep dnf from choosing a conflicting package as a dependency.
        "excluded": [
            name for name, versions in (requirements.packages or {}).items() if not versions
        ],
        # The locks of an earlier deployment or preparation are wiped or replaced.
        "keeps_locks": not host.has_own_minion,
        "seconds": DNF_TIMEOUT_S,
    }
    try:
        result = client.run_script(
            target, resolve_packages, json.dumps(request), timeout + DNF_TIMEOUT_S
        )
        return cast("DnfResult", result.require(DNF_SCHEMA))
    except UnreachableError as error:
        return {"outcome": "unknown", "output": error.message}


def _list_pre_flight_packages(host: CheckContext) -> list[str]:
    """Return the Python that the master's pre-flight script installs before salt-ssh starts."""
    if not host.needs_salt_ssh or not host.cluster.pre_flight:
        return []
    try:
        script = Path(host.cluster.pre_flight).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return []
    # An indented command may not apply to this host.
    return re.findall(r"^(?:\$\w+ )?(?:yum|dnf) [\w -]* (python3[\d.]*)(?!\S)", script, re.M)


def run_deployment_checks(
    cluster: ClusterContext, nodes: Iterable[NodeSpec], preparations: Mapping[str, Preparation]
) -> list[Finding]:
    """Return an error for each prepared host that fails.

    The others are checked during their preparation, or when a run brings their minion back.
    """
    nodes_by_version: dict[str, list[NodeSpec]] = {}
    for node in nodes:
        is_prepared = node.name in preparations and not preparations[node.name].explain_gap(node)
        if is_prepared and cluster.keys().is_accepted(node.name):
            nodes_by_version.setdefault(node.version, []).append(node)
    failures: dict[str, str] = {}
    for version, prepared in nodes_by_version.items():
        installer = resolve_deployment(cluster, version).installer
        failures.update(installer.check_prepared_hosts(cluster, prepared))
    wanted = "a host that passes the deployment's own checks"
    hint = "undo what has changed on the host since it was prepared"
    return [Finding(name, CHECK, failure, wanted, hint) for name, failure in failures.items()]
