"""Run daemons that stop with their test, and find free loopback addresses."""

from __future__ import annotations

import random
import shutil
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.timing import GENEROUS_S, eventually

# If pytest is killed, the kernel kills each daemon together with the thread that started it.
_TIED = ["setpriv", "--pdeathsig", "KILL"] if shutil.which("setpriv") else []


class Daemon:
    """A running program with its log."""

    def __init__(self, argv: Sequence[str | Path], log: Path) -> None:
        self.log = log
        with log.open("ab") as stream:
            self._process = subprocess.Popen(
                [*_TIED, *map(str, argv)], stdout=stream, stderr=stream, stdin=subprocess.DEVNULL
            )

    def exit_code(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        return self._process.poll()

    def crash(self) -> None:
        """Send SIGKILL, as in a power failure."""
        self._process.kill()
        self._process.wait(GENEROUS_S)

    def stop(self) -> None:
        """Send SIGTERM, and SIGKILL if the process still runs after 5 s."""
        self._process.terminate()
        try:
            self._process.wait(5)
        except subprocess.TimeoutExpired:
            self.crash()

    def tail(self) -> str:
        """Return the end of the log."""
        return self.log.read_text(errors="replace")[-3000:]


def loopback_network(ports: Sequence[int], hosts: int) -> str:
    """Return the first three octets of a loopback network with ``hosts`` addresses.

    The given ports are free on each address. This lets programs use their well-known ports without
    conflicts between concurrent test runs.
    """
    for _ in range(50):
        prefix = f"127.{random.randint(1, 250)}.{random.randint(1, 250)}"
        if all(
            _is_free(f"{prefix}.{host}", port) for host in range(1, hosts + 1) for port in ports
        ):
            return prefix
    raise RuntimeError(f"no loopback network has the ports {ports} free")


def wait_for_ports(address: str, ports: Sequence[int], timeout: float = 120.0) -> None:
    """Wait until these ports of the address are free: another run of the tests may use them."""

    def free() -> bool:
        return all(_is_free(address, port) for port in ports)

    eventually(f"the ports {ports} of {address} are free", free, timeout)


def _is_free(address: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
        except OSError:
            return False
        return True
