"""Try the ports on which only a running node listens."""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.cluster.hosts.verdict import NODE_PORTS
from metalk8s_expand.platform import tcp
from metalk8s_expand.platform.parsing.addresses import parse_address

# Linux repeats a lost SYN after one second.
CONNECT_TIMEOUT_S = 1.2


def connect(
    addresses: Iterable[str], others: Iterable[tcp.TcpAddress] = ()
) -> dict[tcp.TcpAddress, int]:
    """Return the error number of a connection to each of those ports, and to ``others``."""
    endpoints = [(address, port) for address in addresses for port in NODE_PORTS.values()]
    remote = [each for each in (*endpoints, *others) if _is_remote_address(each[0])]
    return tcp.try_connections(remote, CONNECT_TIMEOUT_S)


def _is_remote_address(text: str) -> bool:
    """A Node can report any string, including an address that leads to the master itself."""
    address = parse_address(text)
    if address is None or "%" in text:
        return False
    return not (address.is_loopback or address.is_link_local or address.is_unspecified)
