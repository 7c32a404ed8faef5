"""Refuse connections that leave loopback, in unit, scenario and process tests and each Python they start.

Python imports this file at its start, because ``tests/unit/conftest.py`` puts its directory on PYTHONPATH.
Programs that are not Python are not guarded, nor are Salt's sockets of ZeroMQ.
"""

import ipaddress
import os
import socket

# The methods that take an address, and its position in their arguments.
SENDERS = {"connect": 0, "connect_ex": 0, "sendto": -1, "sendmsg": 3}
# pytest names the test in the environment.
GUARDED = ("tests/unit/", "tests/scenarios/", "tests/process/")


class LeavesLoopbackError(RuntimeError):
    """No OSError: the code under test would take it for an answer of the network."""


def is_local(host):
    """Return whether packets to this host stay on loopback."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host in ("", "localhost")
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def guard(name, position):
    """Let a method of sockets raise an error if it is about to send something to another machine."""
    method = getattr(socket.socket, name)

    def guarded(connection, *arguments):
        address = arguments[position] if len(arguments) > max(position, 0) else None
        if (
            any(folder in os.environ.get("PYTEST_CURRENT_TEST", "") for folder in GUARDED)
            and connection.family in (socket.AF_INET, socket.AF_INET6)
            and address is not None
            and not is_local(address[0])
        ):
            raise LeavesLoopbackError(
                f"a test sends to {address[0]} port {address[1]}: let it use a closed port of"
                " 127.0.0.1"
            )
        return method(connection, *arguments)

    setattr(socket.socket, name, guarded)


# Not an audit hook: before Python 3.12, a thread dies at its start if it sets its tracer while
# another one does so and is inside such a hook. Coverage sets a tracer in each thread.
for sender in SENDERS.items():
    guard(*sender)
