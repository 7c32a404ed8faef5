"""Read what the cluster's own configuration says, and from which source each value is.

MetalK8s keeps its configuration in the file BootstrapConfiguration and serves it in the pillar. A
master that stands alone has a description in its pillar.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.sanitize import sanitize

CONTROL_PLANE = "networks.control_plane"
WORKLOAD_PLANE = "networks.workload_plane"
WORKLOAD_MTU = "networks.workload_mtu"
POD = "networks.pod"
SERVICE = "networks.service"
PROXIES = {"http": "proxies.http", "https": "proxies.https", "no_proxy": "proxies.no_proxy"}
CA_MINION = "ca.minion"
VERSION = "version"
KEYS = (
    CONTROL_PLANE,
    WORKLOAD_PLANE,
    WORKLOAD_MTU,
    POD,
    SERVICE,
    *PROXIES.values(),
    CA_MINION,
    VERSION,
)

KIND = "BootstrapConfiguration"
API_VERSIONS = ("metalk8s.scality.com/v1alpha2", "metalk8s.scality.com/v1alpha3")
# The networks of a cluster whose BootstrapConfiguration names none.
DEFAULTS = {POD: "10.233.0.0/16", SERVICE: "10.96.0.0/12"}
DEFAULT_MTU = "1460"
# User and password of a proxy's URL.
_CREDENTIALS = re.compile(r"//[^/@\s]*@")


@dataclass(frozen=True)
class SourcedValue:
    """The items of one key, at least one, and where they were read."""

    items: tuple[str, ...]
    source: str

    def __str__(self) -> str:
        return f"{', '.join(self.items)}, from {self.source}"


@dataclass(frozen=True)
class ClusterConfiguration:
    """The known values by their key of ``KEYS``; an unknown key is missing.

    Networks are CIDRs in their canonical form. URLs of proxies have no password. ``problems``
    are sentences about what a source has and this project cannot use.
    """

    values: Mapping[str, SourcedValue] = field(default_factory=dict)
    problems: tuple[str, ...] = ()

    def items(self, key: str) -> tuple[str, ...]:
        """Return the items of a key; empty if they are unknown."""
        return self.values[key].items if key in self.values else ()

    def single(self, key: str) -> str:
        """Return the first item of a key, or an empty string."""
        return next(iter(self.items(key)), "")

    def with_fallback(self, other: ClusterConfiguration) -> ClusterConfiguration:
        """Return this configuration with the values of ``other`` for the keys it lacks."""
        values = {**other.values, **self.values}
        ordered = {key: values[key] for key in KEYS if key in values}
        return ClusterConfiguration(ordered, (*self.problems, *other.problems))

    def with_value(self, key: str, value: SourcedValue) -> ClusterConfiguration:
        return ClusterConfiguration({key: value}).with_fallback(self)

    def as_dict(self) -> dict[str, Any]:
        """Return the values for JSON: ``{KEY: {"value": [ITEM], "source": TEXT}}``."""
        return {
            key: {"value": list(value.items), "source": value.source}
            for key, value in self.values.items()
        }


def parse_bootstrap_file(document: object, path: str) -> ClusterConfiguration:
    """Return the values of a BootstrapConfiguration, v1alpha2 or v1alpha3."""
    if not isinstance(document, Mapping) or document.get("kind") != KIND:
        return ClusterConfiguration(problems=(f"{path} is not a {KIND}, so it is ignored",))
    version = document.get("apiVersion")
    if version not in API_VERSIONS:
        known = " and ".join(API_VERSIONS)
        problem = f"{path} has the apiVersion {sanitize(version)}, and known are {known}"
        return ClusterConfiguration(problems=(problem,))
    reader = _Reader(path)
    planes = {"controlPlane": CONTROL_PLANE, "workloadPlane": WORKLOAD_PLANE}
    reader.networks(document, {**planes, "pods": POD, "services": SERVICE})
    default = f"{path}, where MetalK8s's default applies"
    for key, cidr in DEFAULTS.items():
        reader.values.setdefault(key, SourcedValue((cidr,), default))
    if not reader.read_mtu(document, "workloadPlane"):
        reader.values[WORKLOAD_MTU] = SourcedValue((DEFAULT_MTU,), default)
    reader.proxies(document)
    reader.text(CA_MINION, reader.mapping(document, "ca").get("minion"))
    return reader.result()


def parse_pillar(pillar: Mapping[str, Any], minion: str) -> ClusterConfiguration:
    """Return the values that the pillar of a minion holds in MetalK8s's form."""
    reader = _Reader(f"the pillar of {minion}")
    planes = {"control_plane": CONTROL_PLANE, "workload_plane": WORKLOAD_PLANE}
    reader.networks(pillar, {**planes, "pod": POD, "service": SERVICE})
    reader.read_mtu(pillar, "workload_plane")
    reader.proxies(pillar)
    metalk8s = reader.mapping(pillar, "metalk8s")
    reader.text(CA_MINION, reader.mapping(metalk8s, "ca").get("minion"))
    reader.text(VERSION, metalk8s.get("cluster_version"))
    return reader.result()


def parse_description(cluster: Mapping[str, Any], minion: str) -> ClusterConfiguration:
    """Return the values of ``metalk8s:cluster``, the description on a master without MetalK8s."""
    reader = _Reader(f"metalk8s:cluster in the pillar of {minion}")
    reader.networks(cluster, {"pod": POD, "service": SERVICE})
    reader.text(CA_MINION, reader.mapping(cluster, "bootstrap").get("name"))
    return reader.result()


class _Reader:
    """Collect the values of one source. A value of a wrong form becomes a problem."""

    def __init__(self, source: str) -> None:
        self.source = source
        self.values: dict[str, SourcedValue] = {}
        self.problems: list[str] = []

    def result(self) -> ClusterConfiguration:
        return ClusterConfiguration(self.values, tuple(self.problems))

    def mapping(self, parent: Mapping[str, Any], key: str) -> Mapping[str, Any]:
        """Return the mapping below a key; empty if it is missing."""
        value = parent.get(key)
        if isinstance(value, Mapping):
            return value
        if value is not None:
            self._note(key, value, "a mapping")
        return {}

    def networks(self, document: Mapping[str, Any], keys: Mapping[str, str]) -> None:
        """Read networks: a CIDR, a list of CIDRs, or a mapping that has either as ``cidr``."""
        networks = self.mapping(document, "networks")
        for name, key in keys.items():
            found = networks.get(name)
            if isinstance(found, Mapping):
                found = found.get("cidr")
            self._take(key, f"networks:{name}", found, _cidr)

    def read_mtu(self, document: Mapping[str, Any], name: str) -> bool:
        """Read the MTU of the workload plane. Return whether the document sets one."""
        networks = document.get("networks")
        plane = networks.get(name) if isinstance(networks, Mapping) else None
        mtu = plane.get("mtu") if isinstance(plane, Mapping) else None
        self._take(WORKLOAD_MTU, f"networks:{name}:mtu", mtu, _mtu)
        return mtu is not None

    def proxies(self, document: Mapping[str, Any]) -> None:
        proxies = self.mapping(document, "proxies")
        for name, key in PROXIES.items():
            self._take(key, f"proxies:{name}", proxies.get(name), _proxy)

    def text(self, key: str, value: object) -> None:
        self._take(key, key, value, _text)

    def _take(self, key: str, name: str, value: object, parse: Callable[[object], str]) -> None:
        if value is None:
            return
        items: Sequence[object] = value if isinstance(value, (list, tuple)) else (value,)
        try:
            parsed = tuple(dict.fromkeys(parse(item) for item in items))
        except ValueError as error:
            self._note(name, value, str(error))
            return
        if parsed:
            self.values[key] = SourcedValue(parsed, self.source)

    def _note(self, name: str, value: object, wanted: str) -> None:
        shown = _CREDENTIALS.sub("//***@", sanitize(value))
        self.problems.append(f"{name} in {self.source} is {shown}, and not {wanted}")


def _cidr(value: object) -> str:
    try:
        return str(ipaddress.ip_network(_text(value), strict=False))
    except ValueError:
        raise ValueError("a network such as 10.0.0.0/24") from None


def _mtu(value: object) -> str:
    if not isinstance(value, int) or not 68 <= value <= 65_536:
        raise ValueError("a number of bytes such as 1500")
    return str(value)


def _text(value: object) -> str:
    if not isinstance(value, str) or not value.strip():
        raise ValueError("a text")
    return sanitize(value.strip())


def _proxy(value: object) -> str:
    return _CREDENTIALS.sub("//***@", _text(value))
