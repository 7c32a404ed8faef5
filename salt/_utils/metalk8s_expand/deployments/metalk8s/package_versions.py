"""Read which systems a saltenv supports, and which packages it installs."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.interface.host_profile import HostRequirements, PackageSet
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.parsing.schema import as_mapping, get_nested_string
from metalk8s_expand.platform.salt.saltenv import format_saltenv

log = logging.getLogger(__name__)

VERSIONS_FILE = "metalk8s/versions.json"
FIRST_ROCKY_RELEASE = 8


def read_requirements(cluster: ClusterContext, version: str) -> HostRequirements:
    """Return the supported systems and their packages. Both are empty if they are unknown."""
    packages = as_mapping(_read(cluster, version).get("packages"))
    package_sets = {}
    # The lists are the same for all systems of the family, and so are the repositories.
    for release, listed in as_mapping(packages.get("redhat")).items():
        versions = {
            str(name): _get_exact_version(each) for name, each in as_mapping(listed).items()
        }
        path = f"{format_saltenv(version)}/redhat/{release}"
        package_sets[str(release)] = PackageSet(path, versions)
    return HostRequirements(systems=_list_systems(packages), package_sets=package_sets)


def _get_exact_version(package: object) -> str:
    version = str(as_mapping(package).get("version") or "")
    return version if version[:1].isdigit() else ""


def _list_systems(packages: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the major releases of each system, by its ID in os-release."""
    systems = {}
    for name, by_release in packages.items():
        keys = map(str, by_release) if isinstance(by_release, Mapping) else ()
        releases = tuple(filter(str.isdecimal, keys))
        if name == "centos":
            # The later entries are for Rocky Linux with the grain ``os: CentOS``. MetalK8s does not
            # support CentOS Stream.
            releases = tuple(each for each in releases if int(each) < FIRST_ROCKY_RELEASE)
        if releases:
            systems["rhel" if name == "redhat" else str(name)] = releases
    # Rocky Linux gets RHEL's packages. Before 134, it has no entry of its own.
    if "rhel" in systems:
        releases = tuple(each for each in systems["rhel"] if int(each) >= FIRST_ROCKY_RELEASE)
        systems.setdefault("rocky", releases)
    return systems


def read_kubelet_version(cluster: ClusterContext, version: str) -> str | None:
    return get_nested_string(_read(cluster, version), "kubernetes", "version")


def _read(cluster: ClusterContext, version: str) -> Mapping[str, Any]:
    try:
        document = cluster.files.read_yaml(VERSIONS_FILE, format_saltenv(version))
    except UnreachableError as error:
        log.warning("cannot read %s of %s: %s", VERSIONS_FILE, version, error.message)
        return {}
    return document if isinstance(document, Mapping) else {}
