"""Parse the cluster's own configuration, and remember where each value came from.

The configuration consists of the networks, HTTP proxies, CA minion and version. MetalK8s stores it
in the BootstrapConfiguration file and also serves it in the pillar. A Salt master without MetalK8s
describes its cluster in the pillar key ``metalk8s:cluster``.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.platform.messages import Notice, to_notice
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.sanitize import sanitize

CONTROL_PLANE = "networks.control_plane"
WORKLOAD_PLANE = "networks.workload_plane"
WORKLOAD_MTU = "networks.workload_mtu"
POD = "networks.pod"
SERVICE = "networks.service"
PROXIES = {"http": "proxies.http", "https": "proxies.https", "no_proxy": "proxies.no_proxy"}
CA_MINION = "ca.minion"
VERSION = "version"

KIND = "BootstrapConfiguration"
API_VERSIONS = ("metalk8s.scality.com/v1alpha2", "metalk8s.scality.com/v1alpha3")
# What MetalK8s uses if the BootstrapConfiguration does not set these.
_FILE_DEFAULTS = {POD: "10.233.0.0/16", SERVICE: "10.96.0.0/12", WORKLOAD_MTU: "1460"}
# Where each source has each value.
_PROXY_PATHS = {key: f"proxies:{name}" for name, key in PROXIES.items()}
_FILE_PATHS = {
    CONTROL_PLANE: "networks:controlPlane",
    WORKLOAD_PLANE: "networks:workloadPlane",
    WORKLOAD_MTU: "networks:workloadPlane:mtu",
    POD: "networks:pods",
    SERVICE: "networks:services",
    **_PROXY_PATHS,
    CA_MINION: "ca:minion",
}
_PILLAR_PATHS = {
    CONTROL_PLANE: "networks:control_plane",
    WORKLOAD_PLANE: "networks:workload_plane",
    WORKLOAD_MTU: "networks:workload_plane:mtu",
    POD: "networks:pod",
    SERVICE: "networks:service",
    **_PROXY_PATHS,
    CA_MINION: "metalk8s:ca:minion",
    VERSION: "metalk8s:cluster_version",
}
_DESCRIPTION_PATHS = {POD: "networks:pod", SERVICE: "networks:service", CA_MINION: "bootstrap:name"}
KEYS = tuple(_PILLAR_PATHS)


@dataclass(frozen=True)
class SourcedValue:
    """A value of the cluster's configuration, and the file or pillar that it was read from."""

    # Never empty. Some values, such as networks, can be lists.
    items: tuple[str, ...]
    # The file or pillar that the value was read from, phrased to follow "from".
    source: str

    def __str__(self) -> str:
        return f"{', '.join(self.items)}, from {self.source}"


@dataclass(frozen=True)
class ClusterConfiguration:
    """The cluster's networks, HTTP proxies, CA minion and version, each with its origin."""

    # Indexed by the constants in ``KEYS``; unknown values are absent. Networks are canonical CIDRs,
    # and proxy URLs have their credentials masked.
    values: Mapping[str, SourcedValue] = field(default_factory=dict)
    # A message for each source or value that could not be used.
    problems: tuple[Notice, ...] = ()

    def items(self, key: str) -> tuple[str, ...]:
        """Return all values of a key, or an empty tuple if it is unknown."""
        return self.values[key].items if key in self.values else ()

    def single(self, key: str) -> str:
        """Return the first value of a key, or an empty string if it is unknown."""
        return next(iter(self.items(key)), "")

    def with_fallback(self, other: ClusterConfiguration) -> ClusterConfiguration:
        """Return a copy in which missing keys are filled in from ``other``."""
        values = {**other.values, **self.values}
        ordered = {key: values[key] for key in KEYS if key in values}
        return ClusterConfiguration(ordered, (*self.problems, *other.problems))

    def with_value(self, key: str, value: SourcedValue) -> ClusterConfiguration:
        return ClusterConfiguration({key: value}).with_fallback(self)

    @classmethod
    def from_problem(cls, message: str) -> ClusterConfiguration:
        return cls(problems=(to_notice(message),))

    def as_dict(self) -> dict[str, object]:
        return {
            key: {"value": list(value.items), "source": value.source}
            for key, value in self.values.items()
        }


def parse_bootstrap_file(document: object, path: str) -> ClusterConfiguration:
    header = as_mapping(document)
    if header.get("kind") != KIND or header.get("apiVersion") not in API_VERSIONS:
        message = f"{path} is not a {KIND} of {' or '.join(API_VERSIONS)}, so it is ignored"
        return ClusterConfiguration.from_problem(message)
    defaults = {
        key: SourcedValue((value,), f"{path}, where MetalK8s's default applies")
        for key, value in _FILE_DEFAULTS.items()
        if _look_up(document, _FILE_PATHS[key]) is None
    }
    return _read_values(document, _FILE_PATHS, path).with_fallback(ClusterConfiguration(defaults))


def parse_pillar(pillar: Mapping[str, Any], minion: str) -> ClusterConfiguration:
    return _read_values(pillar, _PILLAR_PATHS, f"the pillar of {minion}")


def parse_description(cluster: Mapping[str, Any], minion: str) -> ClusterConfiguration:
    return _read_values(cluster, _DESCRIPTION_PATHS, f"metalk8s:cluster in the pillar of {minion}")


def _look_up(value: object, path: str) -> object:
    for name in path.split(":"):
        value = as_mapping(value).get(name)
    # v1alpha3 has a network's addresses under this key, and v1alpha2 has them in its place.
    if path.startswith("networks:") and isinstance(value, Mapping):
        return value.get("cidr")
    return value


def _read_values(document: object, paths: Mapping[str, str], source: str) -> ClusterConfiguration:
    """The operator may be unable to change these sources, so a malformed value is no error."""
    values, problems = {}, []
    for key, path in paths.items():
        value = _look_up(document, path)
        if value is None:
            continue
        items = value if isinstance(value, (list, tuple)) else [value]
        try:
            if parsed := tuple(dict.fromkeys(_parse_item(key, item) for item in items)):
                values[key] = SourcedValue(parsed, source)
        except ValueError:
            problems.append(to_notice(f"{path} in {source} is invalid: {sanitize(value)}"))
    return ClusterConfiguration(values, tuple(problems))


def _parse_item(key: str, item: object) -> str:
    if key == WORKLOAD_MTU:
        if isinstance(item, int) and 68 <= item <= 65_536:
            return str(item)
    elif isinstance(item, str) and item.strip():
        # The URL of a proxy may contain a password.
        text = sanitize(item.strip())
        is_network = key.startswith("networks.")
        return str(ipaddress.ip_network(text, strict=False)) if is_network else text
    raise ValueError(key)
