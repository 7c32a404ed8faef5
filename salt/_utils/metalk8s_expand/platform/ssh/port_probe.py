"""Check whether a port serves SSH, without OpenSSH."""

from __future__ import annotations

import errno
import socket
import threading
import time

from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.ssh.failures import SSHFailure
from metalk8s_expand.platform.ssh.known_messages import recognize_throttling

ADDRESS_FAMILIES = {"inet": socket.AF_INET, "inet6": socket.AF_INET6}
NO_ROUTE_ERRNOS = {
    errno.EHOSTUNREACH,
    errno.ENETUNREACH,
    errno.ENETDOWN,
    errno.EHOSTDOWN,
    errno.EADDRNOTAVAIL,
}
# A server may send other lines before its banner (RFC 4253, 4.2), but no real one sends this much.
MAX_BYTES_BEFORE_BANNER = 8192
# Ordered by how far the connection got.
CAUSES_BY_PROGRESS = (
    "no-route",
    "time-out",
    "connection-refused",
    "connection-closed",
    "banner-time-out",
    "not-ssh",
)


# An address family and a socket address.
_Address = tuple[int, tuple[object, ...]]


def probe_port(host: str, port: int, family: str, timeout: float) -> SSHFailure | None:
    """Return why the port sends no SSH banner within ``timeout`` seconds, or None if it does.

    A plain socket needs no process, and its error numbers identify the cause precisely. Like
    OpenSSH, this tries every address of the host. ``family`` is OpenSSH's AddressFamily.
    """
    deadline = time.monotonic() + timeout
    addresses = _resolve(host, port, ADDRESS_FAMILIES.get(family, socket.AF_UNSPEC), timeout)
    if isinstance(addresses, SSHFailure):
        return addresses
    failures = []
    for index, address in enumerate(addresses):
        remaining = max(0.1, deadline - time.monotonic())
        failure = _probe_address(address, remaining / (len(addresses) - index))
        if failure is None:
            return None
        failures.append(failure)
    # The connection that got farthest has the most informative failure.
    return max(failures, key=lambda failure: CAUSES_BY_PROGRESS.index(failure.cause))


def _resolve(host: str, port: int, family: int, timeout: float) -> list[_Address] | SSHFailure:
    """Resolve a name in a separate thread, because getaddrinfo has no timeout."""
    outcome: list[list[_Address] | SSHFailure] = []

    def resolve() -> None:
        try:
            records = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM)
            outcome.append([(record[0], record[4]) for record in records])
        except (OSError, UnicodeError) as exc:
            message = f"the name {host} does not resolve: {_describe_error(exc)}"
            outcome.append(SSHFailure("name-does-not-resolve", message))

    thread = threading.Thread(target=resolve, daemon=True)
    thread.start()
    thread.join(timeout)
    if outcome:
        return outcome[0]
    message = f"resolving the name {host} timed out after {timeout:.0f} s"
    return SSHFailure("name-does-not-resolve", message)


def _probe_address(address: _Address, timeout: float) -> SSHFailure | None:
    family, socket_address = address
    host, port = socket_address[:2]
    endpoint = join_host_port(str(host), str(port))
    deadline = time.monotonic() + timeout
    with socket.socket(family, socket.SOCK_STREAM) as connection:
        connection.settimeout(timeout)
        try:
            connection.connect(socket_address)
        except TimeoutError:
            return SSHFailure("time-out", f"no response from {endpoint} within {timeout:.0f} s")
        except ConnectionRefusedError:
            return SSHFailure("connection-refused", f"connection refused by {endpoint}")
        except OSError as exc:
            cause = "no-route" if exc.errno in NO_ROUTE_ERRNOS else "time-out"
            message = f"{endpoint} is not reachable: {_describe_error(exc)}"
            # The hint suggests ``ip route get``, which accepts no host name.
            return SSHFailure(cause, message, values={"host": str(host)})
        return _wait_for_banner(endpoint, connection, deadline, timeout)


def _wait_for_banner(
    endpoint: str, connection: socket.socket, deadline: float, timeout: float
) -> SSHFailure | None:
    received = b""
    try:
        while len(received) < MAX_BYTES_BEFORE_BANNER:
            connection.settimeout(max(0.01, deadline - time.monotonic()))
            chunk = connection.recv(1024)
            received += chunk
            if any(line.startswith(b"SSH-") for line in received.splitlines()):
                return None
            if failure := recognize_throttling(endpoint, received):
                return failure
            if not chunk:
                break
    except TimeoutError:
        message = (
            f"{endpoint} accepts the connection, but sends no SSH banner within {timeout:.0f} s"
        )
        return SSHFailure("banner-time-out", message)
    except OSError as exc:
        message = f"{endpoint} accepts the connection and resets it: {_describe_error(exc)}"
        return SSHFailure("connection-closed", message)
    if not received:
        message = f"{endpoint} accepts the connection and closes it without an SSH banner"
        return SSHFailure("connection-closed", message)
    return SSHFailure("not-ssh", f"{endpoint} sends {received[:80]!r} instead of an SSH banner")


def _describe_error(exc: Exception) -> str:
    return getattr(exc, "strerror", None) or str(exc)
