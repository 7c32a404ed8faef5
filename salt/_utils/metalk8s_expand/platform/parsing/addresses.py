"""Parse, compare and format IPv4 and IPv6 addresses, ``host:port`` pairs and URLs.

All other modules use these functions, so that an IPv6 address works wherever an IPv4 address does.
"""

from __future__ import annotations

import ipaddress
import re
from functools import lru_cache
from typing import TypeAlias

Address: TypeAlias = "ipaddress.IPv4Address | ipaddress.IPv6Address"

IPV4 = "IPv4"
IPV6 = "IPv6"
# A URL whose host is an IPv4 address, a name, or an IPv6 address in brackets.
_URL = re.compile(
    r"(?P<scheme>[a-z]+://)(?P<host>\[[^][@/]*\]|[^][@:/]+)(?P<rest>(:[0-9]+)?(/.*)?)"
)
# The addresses of all nodes are compared with the same few networks.
_parse_network = lru_cache(maxsize=64)(ipaddress.ip_network)


def parse_address(text: object) -> Address | None:
    """Parse an IP address, with or without brackets. Return None if it is not one.

    An IPv4-mapped address (``::ffff:10.0.0.1``) is returned as IPv4, because TLS clients and the
    kernel treat the two as the same.
    """
    bare = str(text)
    if bare.startswith("[") and bare.endswith("]"):
        bare = bare[1:-1]
    try:
        address = ipaddress.ip_address(bare)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


# A plan compares the addresses of each of up to 5,000 nodes several times.
@lru_cache(maxsize=32_768)
def canonicalize(host: str) -> str:
    """Turn ``FD00:0::0011`` or ``[fd00::11]`` into ``fd00::11``. Leave a host name unchanged."""
    address = parse_address(host)
    return host if address is None else str(address)


def is_ipv6(host: str) -> bool:
    return get_family(host) == IPV6


@lru_cache(maxsize=32_768)
def get_family(host: str) -> str:
    """Return ``IPv4`` or ``IPv6`` for an address or network, or an empty string for a hostname."""
    address = parse_address(host.partition("/")[0])
    if address is None:
        return ""
    return IPV6 if address.version == 6 else IPV4


@lru_cache(maxsize=20_000)
def is_in_network(address: str, network: str) -> bool:
    """Return whether the network contains the address, or False if either is malformed."""
    try:
        return ipaddress.ip_address(address) in _parse_network(network)
    except ValueError:
        return False


def find_family_problem(address: str, network_label: str, network: str) -> str | None:
    """Return a message if a node's address and a cluster network differ in IP family, else None.

    ``network_label`` is "Pod" or "Service". An API server does not start on an address of a
    different family than the Service network, and kube-proxy only serves the family of its node's
    address.
    """
    address_family = get_family(address)
    network_family = get_family(network)
    if not address_family or not network_family or address_family == network_family:
        return None
    return f"is {address_family}, but the {network_label} network {network} is {network_family}"


def join_host_port(host: str, port: int | str) -> str:
    """Return ``host:port``, with brackets around an IPv6 address: ``[fd00::11]:2379``."""
    return f"{_format_url_host(host)}:{port}"


def format_url(scheme: str, host: str, port: int | str) -> str:
    return f"{scheme}://{join_host_port(host, port)}"


def canonicalize_url(text: str) -> str:
    """Put the IP address in a URL into canonical form. Return anything else unchanged."""
    match = _URL.fullmatch(text)
    if match is None or parse_address(match["host"]) is None:
        return text
    return f"{match['scheme']}{_format_url_host(match['host'])}{match['rest']}"


def _format_url_host(host: str) -> str:
    bare = canonicalize(host)
    return f"[{bare}]" if ":" in bare else bare
