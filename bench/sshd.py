"""Simulate hundreds of SSH hosts on one machine.

One real sshd serves all hosts, each at its own loopback address. An unresponsive host is simulated
by another port, which accepts TCP connections but never sends an SSH banner.
"""

from __future__ import annotations

import getpass
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from metalk8s_expand.platform.ssh.target import Target

SSHD = "/usr/sbin/sshd"
# A part of 127/8 that tests and resolvers do not use.
NETWORK = "127.77"
# What OpenSSH 8.0 of Rocky Linux 8 negotiates. The post-quantum default of OpenSSH 9 takes three
# quarters of a login's time here, which would hide the differences between the compared tools.
KEY_EXCHANGE = "curve25519-sha256"


class SimulatedHosts:
    """The configuration and keys of the sshd that simulates the hosts.

    All hosts share one host key, one client key, and a home directory without a shell profile.
    """

    def __init__(self, base: Path) -> None:
        self.base = base
        self.port = _find_free_port()
        self.key = _generate_key(base / "client")
        self.known_hosts = base / "known_hosts"
        (base / "home").mkdir()
        host_key = _generate_key(base / "host")
        kind, body = Path(f"{host_key}.pub").read_text().split()[:2]
        self.known_hosts.write_text(f"[{NETWORK}.*]:{self.port} {kind} {body}\n")
        # sshd can list only 16 addresses, so it listens on all those of the loopback interface.
        (base / "sshd_config").write_text(
            f"Port {self.port}\nListenAddress 0.0.0.0 rdomain lo\nHostKey {host_key}\nPidFile"
            " none\nStrictModes no\nUsePAM no\nUseDNS no\nAuthorizedKeysFile"
            f" {base}/client.pub\nPermitRootLogin yes\nMaxStartups 1000\nLogLevel ERROR\nPrintMotd"
            f" no\nSubsystem sftp internal-sftp\nSetEnv HOME={base}/home\n"
            f"KexAlgorithms {KEY_EXCHANGE}\n"
        )
        self._unresponsive_listener = socket.socket()
        self._unresponsive_listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        self._unresponsive_listener.bind(("0.0.0.0", 0))
        self._unresponsive_listener.listen(1024)

    def targets(self, count: int, unresponsive: int = 0) -> list[Target]:
        """Return ``count`` SSH targets. ``unresponsive`` of them, evenly spread, never respond."""
        unresponsive_numbers = [number * count // unresponsive for number in range(unresponsive)]
        ports = {
            number: int(self._unresponsive_listener.getsockname()[1])
            for number in unresponsive_numbers
        }
        return [self._target(number, ports.get(number, self.port)) for number in range(count)]

    def start(self) -> subprocess.Popen[bytes]:
        """Start sshd and wait up to 10 seconds for it to listen. Return its process."""
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
        with (self.base / "log").open("wb") as log:
            process = subprocess.Popen(
                [SSHD, "-D", "-e", "-f", str(self.base / "sshd_config")], stdout=log, stderr=log
            )
        deadline = time.monotonic() + 10
        while True:
            try:
                socket.create_connection((f"{NETWORK}.0.1", self.port), 1).close()
                return process
            except OSError:
                if process.poll() is not None or time.monotonic() > deadline:
                    process.kill()
                    raise RuntimeError(
                        f"sshd did not start: {(self.base / 'log').read_text()}"
                    ) from None
                time.sleep(0.05)

    def close(self) -> None:
        """Close the listener of the unresponsive hosts, which resets their connections."""
        self._unresponsive_listener.close()

    def _target(self, number: int, port: int) -> Target:
        address = f"{NETWORK}.{number // 250}.{number % 250 + 1}"
        options = ("StrictHostKeyChecking=yes", f"UserKnownHostsFile={self.known_hosts}")
        return Target(
            f"w-{number}", address, port, getpass.getuser(), str(self.key), False, options
        )


@contextmanager
def simulate_hosts() -> Iterator[SimulatedHosts]:
    """Start the sshd, yield the hosts that it simulates, and stop it when the block exits."""
    with tempfile.TemporaryDirectory(prefix="metalk8s-expand-bench-") as directory:
        hosts = SimulatedHosts(Path(directory))
        process = hosts.start()
        try:
            yield hosts
        finally:
            process.terminate()
            process.wait(10)
            hosts.close()


def _generate_key(path: Path) -> Path:
    subprocess.run(
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path)],
        check=True,
        stdin=subprocess.DEVNULL,
    )
    return path


def _find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("0.0.0.0", 0))
        port: int = probe.getsockname()[1]
        return port
