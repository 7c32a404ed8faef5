"""Ports for servers that tests start, and for connections that must fail."""

import socket
from collections import deque

# The kernel may offer a port again until its server has started.
_RECENT_PORTS: deque[int] = deque(maxlen=100)


def free_port() -> int:
    """Return a port that is free on all addresses, and that no recent call has returned."""
    port = _find_unbound_port()
    while port in _RECENT_PORTS:
        port = _find_unbound_port()
    _RECENT_PORTS.append(port)
    return port


def _find_unbound_port() -> int:
    has_ipv6 = socket.has_dualstack_ipv6()
    with socket.socket(socket.AF_INET6 if has_ipv6 else socket.AF_INET) as probe:
        if has_ipv6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, False)
        probe.bind(("", 0))
        port: int = probe.getsockname()[1]
        return port
