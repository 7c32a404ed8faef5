"""The names of saltenvs and SLS that this project uses, and a saltenv's requirements for hosts.

Nodes are deployed either by MetalK8s's states or, on a master without MetalK8s, by this project's
own (the standalone deployment). Both use saltenvs named ``metalk8s-VERSION``.

MetalK8s's deployment stops if a host has a conflicting package or service, if a required port is
in use, or if a file overrides a required sysctl. It takes these lists from a file in the saltenv.
Our preflight checks read the same file, to find such problems before a deployment starts.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

# Takes an SLS name and a saltenv, and returns whether the file server has that SLS.
SlsLookup = Callable[[str, str], bool]

# The SLS that configures a node's local load balancer with the addresses of all API servers. The
# first is this project's, for masters without MetalK8s. The second is MetalK8s's.
APISERVER_PROXY = "metalk8s.roles.node.apiserver_proxy"
METALK8S_PROXY = "metalk8s.kubernetes.apiserver-proxy"
# Deploys a node.
ORCHESTRATION = "metalk8s.orchestrate.deploy_node"
# Renews certificates. This project ships it for masters without MetalK8s.
RENEWAL = "metalk8s.orchestrate.renew_certificates"
# MetalK8s runs this automatically for certificates that are about to expire.
METALK8S_RENEWAL = "metalk8s.orchestrate.certs.renew"
# Prepares hosts before they join the cluster. MetalK8s has no equivalent.
PREPARATION = "metalk8s.orchestrate.prepare_node"
# These MetalK8s SLS update Kubernetes objects that contain lists of nodes, and so go stale when
# nodes are added or removed. Older versions of MetalK8s lack the second.
CONTROL_PLANE_INGRESS = "metalk8s.addons.nginx-ingress-control-plane.deployed"
PROBLEM_DETECTOR_NODE_LIST_SLS = "metalk8s.addons.node-problem-detector.deployed.wp-monitor"
# These MetalK8s orchestrations restart the API servers, so we only suggest them in a report.
CHANGE_INGRESS_ADDRESS = "metalk8s.orchestrate.update-control-plane-ingress-ip"
API_SERVERS = "metalk8s.orchestrate.apiserver"
PREFIX = "metalk8s-"
# The file that lists the requirements for hosts, relative to the root of the saltenv.
DEFAULTS_FILE = "metalk8s/defaults.yaml"
# In that file, this role applies to every node.
EVERY_NODE = "node"
# In that file, these placeholders stand for the node's own addresses.
CONTROL_PLANE_IP = "control_plane_ip"
WORKLOAD_PLANE_IP = "workload_plane_ip"


def format_saltenv(version: str) -> str:
    """Return the name of the saltenv that deploys nodes of this version: ``metalk8s-VERSION``."""
    return f"{PREFIX}{version}"


def uses_metalk8s(has: SlsLookup, name: str) -> bool:
    """Return whether the saltenv ``name`` contains MetalK8s's states for deploying a node.

    The alternative is the states that this project ships for masters without MetalK8s. Both have
    the ``deploy_node`` orchestration, but only ours have ``renew_certificates``. ``has(sls,
    saltenv)`` returns whether an SLS exists. ``ClusterContext`` caches the result for the duration
    of a command.
    """
    return has(ORCHESTRATION, name) and not has(RENEWAL, name)


@dataclass(frozen=True)
class RequiredPort:
    """A TCP port that a node needs, and the processes that may already be listening on it."""

    # An IP address, a placeholder such as ``CONTROL_PLANE_IP``, or empty for all addresses.
    address: str
    port: int
    # Regular expressions for the names of the processes that may listen.
    expected: tuple[str, ...] = ()

    def permits(self, process: str) -> bool:
        """Return whether a process of this name may listen on the port. False for an empty name."""
        return bool(process) and any(re.match(pattern, process) for pattern in self.expected)


@dataclass(frozen=True)
class HostRequirements:
    """What a saltenv requires of a host: no conflicting packages or services, free ports, sysctls.

    The values come from the saltenv's ``metalk8s/defaults.yaml``. ``packages``, ``services`` and
    ``sysctls`` are None if that file does not list them.
    """

    # The conflicting versions of each package. An empty tuple means all versions.
    packages: Mapping[str, tuple[str, ...]] | None = None
    # The conflicting services.
    services: tuple[str, ...] | None = None
    # The required ports by role.
    ports: Mapping[str, tuple[RequiredPort, ...]] = field(default_factory=dict)
    # The port of the package repository on the bootstrap node, or 0 if unknown.
    repository_port: int = 0
    # The values that the deployment sets.
    sysctls: Mapping[str, str] | None = None

    def get_ports(self, roles: Sequence[str]) -> tuple[RequiredPort, ...]:
        """Return the ports that a node with these roles needs."""
        ports = {}
        # As in MetalK8s, a later role replaces the rule for the same address and port.
        for role in dict.fromkeys((EVERY_NODE, *roles)):
            for rule in self.ports.get(role, ()):
                ports[rule.address, rule.port] = rule
        return tuple(ports.values())


def parse_host_requirements(document: Any, pillar: Mapping[str, Any] = {}) -> HostRequirements:
    """Extract the requirements for hosts from MetalK8s's defaults.

    ``document`` is the parsed ``metalk8s/defaults.yaml`` of a saltenv. The same keys in ``pillar``
    override it, as in MetalK8s's ``map.jinja``. Malformed values are ignored.
    """
    values = _merge(_as_mapping(document), pillar)
    mandatory = _as_mapping(_as_mapping(values.get("kubeadm_preflight")).get("mandatory"))
    repository = _as_mapping(values.get("repo"))
    networks = _as_mapping(values.get("networks"))
    listening = _as_mapping(networks.get("listening_process_per_role"))
    ports = {str(role): tuple(_parse_ports(value)) for role, value in listening.items()}
    port = repository.get("port")
    return HostRequirements(
        _parse_packages(repository.get("conflicting_packages")),
        _parse_names(values.get("conflicting_services")),
        ports,
        port if isinstance(port, int) and not isinstance(port, bool) else 0,
        _parse_sysctls(mandatory.get("sysctl_values")),
    )


def _merge(defaults: Mapping[Any, Any], overrides: Mapping[Any, Any]) -> dict[Any, Any]:
    """Merge mappings recursively. Any other value, including a list, replaces the default."""
    merged = dict(defaults)
    for key, value in overrides.items():
        if isinstance(value, Mapping) and isinstance(defaults.get(key), Mapping):
            merged[key] = _merge(defaults[key], value)
        else:
            merged[key] = value
    return merged


def _parse_sysctls(values: Any) -> dict[str, str] | None:
    if not isinstance(values, Mapping):
        return None
    return {str(key): " ".join(str(value).split()) for key, value in values.items()}


def _parse_packages(value: Any) -> dict[str, tuple[str, ...]] | None:
    """Map each conflicting package to its conflicting versions, where ``()`` means all versions.

    ``value`` is a package name, a list of names, or a mapping from names to versions. For anything
    else, this returns None.
    """
    if isinstance(value, Mapping):
        return {str(name): _parse_names(versions) or () for name, versions in value.items()}
    names = _parse_names(value)
    return None if names is None else dict.fromkeys(names, ())


def _parse_names(value: Any) -> tuple[str, ...] | None:
    if isinstance(value, str):
        return (value,)
    if not isinstance(value, list):
        return None
    return tuple(str(name) for name in value if name is not None)


def _parse_ports(value: Any) -> Iterator[RequiredPort]:
    for endpoint, process in _as_mapping(value).items():
        address, _, port = str(endpoint).rpartition(":")
        expected = _parse_names(_as_mapping(process).get("expected")) or ()
        if port.isdigit():
            yield RequiredPort(address, int(port), tuple(map(_to_valid_pattern, expected)))


def _to_valid_pattern(text: str) -> str:
    try:
        re.compile(text)
    except re.error:
        return re.escape(text)
    return text


def _as_mapping(value: Any) -> Mapping[Any, Any]:
    return value if isinstance(value, Mapping) else {}
