"""What MetalK8s's deployment needs from a host and does to it.

It stops if a host has a conflicting package or service, if a required port is in use, or if a file
overrides a required sysctl. It takes these lists from files in the saltenv. The preflight checks
use the same files, to find such problems before a deployment starts.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.deployments.interface.departure import HostFiles
from metalk8s_expand.deployments.interface.host_profile import (
    DiskUsage,
    HostProfile,
    HostRequirements,
    NetworkPlugin,
    PackageSet,
    RequiredPort,
)
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.salt.saltenv import format_saltenv

# Relative to the root of the saltenv.
DEFAULTS_FILE = "metalk8s/defaults.yaml"
VERSIONS_FILE = "metalk8s/versions.json"
FIRST_ROCKY = 8

PROFILE = HostProfile(
    systems={},
    architecture="x86_64",
    # These are low estimates, since the packages change with every release.
    footprint={
        "/etc": DiskUsage(10, 200),
        # Calico's CNI plugins, salt-ssh's copy of Salt, and the minion since MetalK8s 134.
        "/opt": DiskUsage(300, 15_000),
        "/usr": DiskUsage(400, 5_000),
        # The metadata and the downloads of dnf.
        "/var/cache": DiskUsage(300, 1_000),
        # The RPM database, backups and the image cache.
        "/var/lib": DiskUsage(200, 200),
        "/var/log": DiskUsage(100, 200),
        "/var/tmp": DiskUsage(50, 3_000),
    },
    installs_packages=True,
    endpoint_services={CheckName.ARTIFACTS: "repositories", CheckName.SALT_MASTER: "salt-master"},
    minion_config="/etc/salt/minion.d/99-metalk8s.conf",
    sysctl_file="/etc/sysctl.d/60-metalk8s.conf",
    # MetalK8s ranks /run above /etc, so it considers its own file hidden by this one.
    forbidden_sysctl_files=("/run/sysctl.d/60-metalk8s.conf",),
    ipv6_sysctls={},
    disables_swap=True,
    has_selinux_policy=True,
    # It relies on the kubelet package for them.
    creates_kubelet_directories=False,
    removes_old_interfaces=False,
    # Calico, with IP-in-IP tunnels.
    network_plugin=NetworkPlugin(tunnel_header_bytes=20, accepts_forwarding=True, uses_bgp=True),
    workload_address_grain=("metalk8s", "workload_plane_ip"),
    dns_upstream_hint=None,
    sets_resolv_conf=False,
    uses_salt_ssh=True,
)
# The files that matter when a removal identifies or abandons a host.
HOST_FILES = HostFiles(
    early_paths=("/etc/yum", "/etc/salt/", "/var/cache/salt/", "/run/salt/"),
    master_secrets=(
        "/var/lib/metalk8s/backups, if MetalK8s has copied a backup there: it contains the keys"
        " of all CAs, a snapshot of etcd and the SSH key for every host; if the disk is not"
        " under your control, replace the CAs and the SSH key",
    ),
)


def parse_host_requirements(document: Any, pillar: Mapping[str, Any] = {}) -> HostRequirements:
    """Extract the requirements for hosts from MetalK8s's defaults.

    ``document`` is the parsed ``metalk8s/defaults.yaml`` of a saltenv. The same keys in ``pillar``
    override it, as in MetalK8s's ``map.jinja``. Malformed values are ignored.
    """
    values = _merge(as_mapping(document), pillar)
    mandatory = as_mapping(as_mapping(values.get("kubeadm_preflight")).get("mandatory"))
    repository = as_mapping(values.get("repo"))
    networks = as_mapping(values.get("networks"))
    listening = as_mapping(networks.get("listening_process_per_role"))
    ports = {str(role): tuple(_parse_ports(value)) for role, value in listening.items()}
    port = repository.get("port")
    return HostRequirements(
        _parse_packages(repository.get("conflicting_packages")),
        _parse_names(values.get("conflicting_services")),
        ports,
        port if isinstance(port, int) and not isinstance(port, bool) else 0,
        _parse_sysctls(mandatory.get("sysctl_values")),
        kubelet_options=as_mapping(as_mapping(values.get("kubelet")).get("config")),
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
    for endpoint, process in as_mapping(value).items():
        address, _, port = str(endpoint).rpartition(":")
        expected = _parse_names(as_mapping(process).get("expected")) or ()
        if port.isdigit():
            yield RequiredPort(address, int(port), tuple(map(_to_valid_pattern, expected)))


def _to_valid_pattern(text: str) -> str:
    try:
        re.compile(text)
    except re.error:
        return re.escape(text)
    return text


def parse_systems(versions: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the major releases of each system in ``versions.json``, by its ID in os-release."""
    listed = {
        str(name): [release for release in map(str, as_mapping(by_release)) if release.isdecimal()]
        for name, by_release in as_mapping(versions.get("packages")).items()
    }
    listed["rhel"] = listed.pop("redhat", [])
    # Before 134, Rocky Linux has no entry, and passes for CentOS. CentOS Stream is not supported.
    listed.setdefault("rocky", [each for each in listed["rhel"] if int(each) >= FIRST_ROCKY])
    listed["centos"] = [each for each in listed.get("centos", ()) if int(each) < FIRST_ROCKY]
    return {name: tuple(releases) for name, releases in listed.items() if releases}


def parse_package_sets(versions: Mapping[str, Any], version: str) -> dict[str, PackageSet]:
    """RHEL's lists hold for all systems of its family, and so do its repositories."""
    package_sets = {}
    for release, packages in as_mapping(as_mapping(versions.get("packages")).get("redhat")).items():
        exact = {}
        for name, package in as_mapping(packages).items():
            wanted = str(as_mapping(package).get("version") or "")
            exact[str(name)] = wanted if wanted[:1].isdigit() else ""
        path = f"{format_saltenv(version)}/redhat/{release}"
        package_sets[str(release)] = PackageSet(path, exact)
    return package_sets
