"""Parse the cluster's own configuration, and remember where each value came from.

The configuration consists of the networks, HTTP proxies, CA minion and version. MetalK8s stores it
in the BootstrapConfiguration file and also serves it in the pillar. A Salt master without MetalK8s
describes its cluster in the pillar key ``metalk8s:cluster``.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.platform.messages import Problem, to_problem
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
_NETWORK_KEYS = (CONTROL_PLANE, WORKLOAD_PLANE, WORKLOAD_MTU, POD, SERVICE)
KEYS = (*_NETWORK_KEYS, *PROXIES.values(), CA_MINION, VERSION)

KIND = "BootstrapConfiguration"
API_VERSIONS = ("metalk8s.scality.com/v1alpha2", "metalk8s.scality.com/v1alpha3")
# What MetalK8s uses if the BootstrapConfiguration does not set these.
DEFAULT_NETWORKS = {POD: "10.233.0.0/16", SERVICE: "10.96.0.0/12"}
DEFAULT_MTU = "1460"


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
    problems: tuple[Problem, ...] = ()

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
        return cls(problems=(to_problem(message),))

    def as_dict(self) -> dict[str, object]:
        return {
            key: {"value": list(value.items), "source": value.source}
            for key, value in self.values.items()
        }


def parse_bootstrap_file(document: object, path: str) -> ClusterConfiguration:
    """Parse a BootstrapConfiguration, v1alpha2 or v1alpha3, that was loaded from ``path``."""
    if not isinstance(document, Mapping) or document.get("kind") != KIND:
        return ClusterConfiguration.from_problem(f"{path} is not a {KIND}, so it is ignored")
    version = document.get("apiVersion")
    if version not in API_VERSIONS:
        supported = " and ".join(API_VERSIONS)
        return ClusterConfiguration.from_problem(
            f"{path} has the apiVersion {sanitize(version)}, but only {supported} are supported"
        )
    reader = _SourceReader(path)
    planes = {"controlPlane": CONTROL_PLANE, "workloadPlane": WORKLOAD_PLANE}
    reader.read_networks(document, {**planes, "pods": POD, "services": SERVICE})
    default_source = f"{path}, where MetalK8s's default applies"
    for key, cidr in DEFAULT_NETWORKS.items():
        reader.values.setdefault(key, SourcedValue((cidr,), default_source))
    if not reader.read_mtu(document, "workloadPlane"):
        reader.values[WORKLOAD_MTU] = SourcedValue((DEFAULT_MTU,), default_source)
    reader.read_proxies(document)
    reader.read_string(CA_MINION, reader.get_mapping(document, "ca").get("minion"))
    return reader.build()


def parse_pillar(pillar: Mapping[str, Any], minion: str) -> ClusterConfiguration:
    """Parse the configuration that MetalK8s's external pillar provides to a minion."""
    reader = _SourceReader(f"the pillar of {minion}")
    planes = {"control_plane": CONTROL_PLANE, "workload_plane": WORKLOAD_PLANE}
    reader.read_networks(pillar, {**planes, "pod": POD, "service": SERVICE})
    reader.read_mtu(pillar, "workload_plane")
    reader.read_proxies(pillar)
    metalk8s = reader.get_mapping(pillar, "metalk8s")
    reader.read_string(CA_MINION, reader.get_mapping(metalk8s, "ca").get("minion"))
    reader.read_string(VERSION, metalk8s.get("cluster_version"))
    return reader.build()


def parse_description(cluster: Mapping[str, Any], minion: str) -> ClusterConfiguration:
    """Parse ``metalk8s:cluster``, which describes the cluster on a master without MetalK8s."""
    reader = _SourceReader(f"metalk8s:cluster in the pillar of {minion}")
    reader.read_networks(cluster, {"pod": POD, "service": SERVICE})
    reader.read_string(CA_MINION, reader.get_mapping(cluster, "bootstrap").get("name"))
    return reader.build()


class _SourceReader:
    """Collects the values of one file or pillar. A malformed one is only a problem."""

    def __init__(self, source: str) -> None:
        self.source = source
        self.values: dict[str, SourcedValue] = {}
        self.problems: list[Problem] = []

    def build(self) -> ClusterConfiguration:
        return ClusterConfiguration(self.values, tuple(self.problems))

    def get_mapping(self, parent: Mapping[str, Any], key: str) -> Mapping[str, Any]:
        value = parent.get(key)
        if isinstance(value, Mapping):
            return value
        if value is not None:
            self._add_problem(key, value, "a mapping")
        return {}

    def read_networks(self, document: Mapping[str, Any], keys: Mapping[str, str]) -> None:
        """Read each network in ``keys``: a CIDR, a list, or either of them under ``cidr``."""
        networks = self.get_mapping(document, "networks")
        for name, key in keys.items():
            cidrs = networks.get(name)
            if isinstance(cidrs, Mapping):
                cidrs = cidrs.get("cidr")
            self._read(key, f"networks:{name}", cidrs, _parse_cidr)

    def read_mtu(self, document: Mapping[str, Any], name: str) -> bool:
        """Store the workload network's MTU, ``networks:NAME:mtu``. Return whether it is set."""
        mtu = as_mapping(as_mapping(document.get("networks")).get(name)).get("mtu")
        self._read(WORKLOAD_MTU, f"networks:{name}:mtu", mtu, _parse_mtu)
        return mtu is not None

    def read_proxies(self, document: Mapping[str, Any]) -> None:
        proxies = self.get_mapping(document, "proxies")
        for name, key in PROXIES.items():
            self._read(key, f"proxies:{name}", proxies.get(name), _parse_string)

    def read_string(self, key: str, value: object) -> None:
        self._read(key, key, value, _parse_string)

    def _read(self, key: str, path: str, value: object, parse: Callable[[object], str]) -> None:
        """Store a value or a list under ``key``. A ValueError of ``parse`` says what it expects."""
        if value is None:
            return
        elements: Sequence[object] = value if isinstance(value, (list, tuple)) else (value,)
        try:
            parsed = tuple(dict.fromkeys(map(parse, elements)))
        except ValueError as error:
            self._add_problem(path, value, str(error))
            return
        if parsed:
            self.values[key] = SourcedValue(parsed, self.source)

    def _add_problem(self, path: str, value: object, expected: str) -> None:
        actual = sanitize(value)
        self.problems.append(to_problem(f"{path} in {self.source} is {actual}, and not {expected}"))


def _parse_cidr(value: object) -> str:
    try:
        return str(ipaddress.ip_network(_parse_string(value), strict=False))
    except ValueError:
        raise ValueError("a network such as 10.0.0.0/24") from None


def _parse_mtu(value: object) -> str:
    if not isinstance(value, int) or not 68 <= value <= 65_536:
        raise ValueError("a number of bytes such as 1500")
    return str(value)


def _parse_string(value: object) -> str:
    if not isinstance(value, str) or not value.strip():
        raise ValueError("a string")
    return sanitize(value.strip())
