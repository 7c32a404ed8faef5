"""Diagnosis of a failed login. It runs only after the failure, so healthy hosts cost no time.

It looks at the port without OpenSSH, by the error codes of the operating system, and at the private
key file, which the master can check without a connection.
"""

from __future__ import annotations

import base64
import errno
import os
import socket
import stat
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from metalk8s_expand.clients.ssh import host_keys
from metalk8s_expand.clients.ssh.failures import SSHFailure
from metalk8s_expand.clients.ssh.process import TimeBudget, run
from metalk8s_expand.clients.ssh.target import Target
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.parsing.addresses import join_host_port

FAMILIES = {"inet": socket.AF_INET, "inet6": socket.AF_INET6}
NO_ROUTE = {
    errno.EHOSTUNREACH,
    errno.ENETUNREACH,
    errno.ENETDOWN,
    errno.EHOSTDOWN,
    errno.EADDRNOTAVAIL,
}
# RFC 4253, 4.2: a server may send other lines before its banner; no real server sends this many
# bytes.
MAX_BYTES = 8192

Address = tuple[int, tuple[object, ...]]
MAGIC = b"openssh-key-v1\0"
NOT_ENCRYPTED = b"none"
# Exit code of all failures of OpenSSH itself; a remote command may end with it as well.
FAILED = 255
LOGGED_IN = "logged in"
# OpenSSH logs these messages of the protocol.
KEYS_SENT = "SSH2_MSG_KEXINIT sent"
HAS_KEYS = "SSH2_MSG_NEWKEYS received"
LOG = "journalctl --unit ssh --unit sshd on the host"


def parse_config(output: str) -> dict[str, str]:
    """Return the options that ``ssh -G`` has printed."""
    return dict(line.split(" ", 1) for line in output.splitlines() if " " in line)


def describe_proxy(config: Mapping[str, str]) -> str:
    """Return the proxy that OpenSSH's own configuration names, empty without one.

    OpenSSH uses no other proxy: it does not read HTTP_PROXY and the like.
    """
    for option, title in (("proxyjump", "ProxyJump"), ("proxycommand", "ProxyCommand")):
        value = config.get(option, "none")
        if value != "none":
            return f"{title} {value}"
    return ""


def probe_port(host: str, port: int, family: str, timeout: float) -> SSHFailure | None:
    """Return why this host and port show no SSH banner within ``timeout`` seconds, or None.

    The probe tries all addresses of a name, as OpenSSH does; ``family`` is OpenSSH's AddressFamily.
    """
    deadline = time.monotonic() + timeout
    addresses = _resolve(host, port, FAMILIES.get(family, socket.AF_UNSPEC), timeout)
    if isinstance(addresses, SSHFailure):
        return addresses
    troubles = []
    for number, address in enumerate(addresses):
        rest = max(0.1, deadline - time.monotonic())
        trouble = _knock(address, rest / (len(addresses) - number))
        if trouble is None:
            return None
        troubles.append(trouble)
    # The failure of the address that got farthest is the most useful one.
    return max(troubles, key=lambda trouble: _PROGRESS.index(trouble.cause))


_PROGRESS = [
    "no-route",
    "time-out",
    "connection-refused",
    "connection-closed",
    "banner-time-out",
    "not-ssh",
]


def _resolve(host: str, port: int, family: int, timeout: float) -> list[Address] | SSHFailure:
    """Resolve a name in its own thread, because the C library's resolver has no deadline."""
    outcome: list[list[Address] | SSHFailure] = []

    def ask() -> None:
        try:
            infos = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM)
            outcome.append([(info[0], info[4]) for info in infos])
        except (OSError, UnicodeError) as exc:
            outcome.append(
                SSHFailure(
                    "name-does-not-resolve", f"the name {host} does not resolve: {_words(exc)}"
                )
            )

    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    thread.join(timeout)
    silent = SSHFailure(
        "name-does-not-resolve",
        f"the name service does not answer for {host} within {timeout:.0f} s",
    )
    return outcome[0] if outcome else silent


def _knock(address: Address, timeout: float) -> SSHFailure | None:
    host, port = address[1][:2]
    where = join_host_port(str(host), str(port))
    deadline = time.monotonic() + timeout
    with socket.socket(address[0], socket.SOCK_STREAM) as connection:
        connection.settimeout(timeout)
        try:
            connection.connect(address[1])
        except TimeoutError:
            return SSHFailure("time-out", f"no answer from {where} within {timeout:.0f} s")
        except ConnectionRefusedError:
            return SSHFailure("connection-refused", f"connection refused by {where}")
        except OSError as exc:
            cause = "no-route" if exc.errno in NO_ROUTE else "time-out"
            return SSHFailure(cause, f"{where} is not reachable: {_words(exc)}")
        return _banner(where, connection, deadline, timeout)


def _banner(
    where: str, connection: socket.socket, deadline: float, timeout: float
) -> SSHFailure | None:
    read = b""
    try:
        while len(read) < MAX_BYTES:
            connection.settimeout(max(0.01, deadline - time.monotonic()))
            some = connection.recv(1024)
            read += some
            if any(line.startswith(b"SSH-") for line in read.splitlines()):
                return None
            if not some:
                break
    except TimeoutError:
        problem = f"{where} accepts the connection, but sends no SSH banner within {timeout:.0f} s"
        return SSHFailure("banner-time-out", problem)
    except OSError as exc:
        return SSHFailure(
            "connection-closed", f"{where} accepts the connection and resets it: {_words(exc)}"
        )
    if not read:
        return SSHFailure(
            "connection-closed",
            f"{where} accepts the connection and closes it without an SSH banner",
        )
    return SSHFailure("not-ssh", f"{where} sends no SSH banner, but {read[:80]!r}")


def _words(exc: Exception) -> str:
    return getattr(exc, "strerror", None) or str(exc)


def private_key_problem(path: str, allowance: TimeBudget) -> SSHFailure | None:
    """Return what is wrong with the file, or None."""
    if problem := _attributes(path):
        return problem
    # An empty passphrase opens only a key without a passphrase.
    if run(["ssh-keygen", "-y", "-P", "", "-f", path], allowance).returncode in {0, None}:
        return None
    if is_encrypted(Path(path).read_text(encoding="utf-8", errors="replace")):
        return SSHFailure(
            "key-file-passphrase", f"the key file {path} is encrypted with a passphrase"
        )
    return SSHFailure("key-file-invalid", f"{path} contains no private key that OpenSSH can read")


def key_fingerprint(path: str, allowance: TimeBudget) -> str:
    """Return the fingerprint as ssh-keygen shows it."""
    ended = run(["ssh-keygen", "-lf", path], allowance)
    return ended.stdout.split()[1] if ended.returncode == 0 else "unreadable"


def _attributes(path: str) -> SSHFailure | None:
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return SSHFailure("key-file-missing", f"the key file {path} does not exist")
    except OSError as exc:
        return SSHFailure(
            "key-file-unreadable", f"the key file {path} cannot be accessed: {exc.strerror}"
        )
    if not stat.S_ISREG(status.st_mode):
        return SSHFailure("key-file-invalid", f"{path} is not a regular file")
    if not os.access(path, os.R_OK):
        return SSHFailure(
            "key-file-unreadable",
            f"the key file {path} cannot be read by the user with the ID {os.getuid()}",
        )
    # OpenSSH checks the mode of files of its own user only.
    if status.st_uid == os.getuid() and status.st_mode & 0o077:
        return SSHFailure(
            "key-file-mode",
            f"the key file {path} is accessible to other users (mode"
            f" {status.st_mode & 0o7777:04o})",
        )
    return None


def is_encrypted(text: str) -> bool:
    """Return whether this is a private key with a passphrase, in OpenSSH's or a PEM format."""
    lines = text.strip().splitlines()
    if not lines or not lines[0].startswith("-----BEGIN "):
        return False
    if "OPENSSH" not in lines[0]:
        return "ENCRYPTED" in lines[0] or any(
            line.startswith("Proc-Type:") and "ENCRYPTED" in line for line in lines
        )
    try:
        blob = base64.b64decode("".join(lines[1:-1]), validate=True)
    except ValueError:
        return False
    # The magic is followed by the length of the cipher's name in four bytes, then the name.
    start = len(MAGIC) + 4
    return blob.startswith(MAGIC) and not blob.startswith(NOT_ENCRYPTED, start)


def build_error(
    target: Target, trouble: SSHFailure, *further: SSHFailure, output: str = ""
) -> UnreachableError:
    """Return the failure as an error, with OpenSSH's full output and the other findings."""
    lines = "; ".join(line.strip() for line in output.splitlines() if line.strip())
    # OpenSSH's banner about a changed key says less than the finding, in twenty lines.
    quoted = f"; OpenSSH said: {lines}" if lines and trouble.cause != "host-key-changed" else ""
    return UnreachableError(
        f"SSH to {target.place}: {trouble.found}{quoted}",
        node=target.name,
        cause=trouble.cause,
        hint=_remedy(target, trouble),
        log=LOG,
        problems=[f"{other.cause}: {other.found}; {_remedy(target, other)}" for other in further],
    )


def _remedy(target: Target, trouble: SSHFailure) -> str:
    return trouble.remedy(target.host, target.port, target.user, target.key_path)


@dataclass
class DiagnosedFailure:
    """One failed login.

    The options are those that OpenSSH computes from the command line and its configuration files.
    """

    target: Target
    allowance: TimeBudget
    config: dict[str, str] = field(default_factory=dict)

    def network(self, seconds: float) -> SSHFailure | None:
        """Return why no sshd shows its banner in this time.

        Return None when sshd does, or when a proxy hides it.
        """
        ended = run([*self.target.openssh(), "-G", "--", self.target.host], self.allowance)
        if ended.returncode == FAILED:
            return SSHFailure("options-refused", "OpenSSH does not accept its options")
        self.config = parse_config(ended.stdout)
        if self.proxy:
            return None
        host = self.config.get("hostname", self.target.host)
        port = int(self.config.get("port", self.target.port))
        family = self.config.get("addressfamily", "any")
        with self.allowance.spent():
            return probe_port(host, port, family, min(seconds, self.allowance.left))

    def login(self) -> SSHFailure:
        """Return why a login without a proxy failed although sshd answers."""
        # The configuration is empty when the deadline ended ``ssh -G``.
        if self.config and (
            trouble := host_keys.find_host_key_problem(self.config, self.allowance)
        ):
            return trouble
        return self.diagnose_key_file() or self._again()

    def key_exchange(self) -> SSHFailure | None:
        """Return the failure of a login that hangs before both sides have their keys, else None.

        The messages with the keys are the first packets of full size.
        """
        debugging = self.target.openssh("LogLevel=DEBUG")
        ended = run([*debugging, "--", self.target.host, "true"], self.allowance)
        if ended.returncode is None and KEYS_SENT in ended.stderr and HAS_KEYS not in ended.stderr:
            return SSHFailure(
                "key-exchange-time-out", "sshd shows its banner, but the key exchange hangs"
            )
        return None

    @property
    def proxy(self) -> str:
        return describe_proxy(self.config)

    def diagnose_key_file(self) -> SSHFailure | None:
        """Return what is wrong with the master's private key file, or None."""
        path = self.target.key_path
        return private_key_problem(path, self.allowance) if path else None

    def describe_session(self, returncode: int) -> SSHFailure:
        """Return the failure of a host that accepts a second login, which ran ``true``."""
        if returncode == 0:
            return SSHFailure(
                "connection-lost",
                "the connection was closed or the command ended with 255; a login works now",
            )
        return SSHFailure("shell-runs-no-command", "sshd accepts the login, but runs no command")

    def describe_refused_key(self) -> SSHFailure:
        """Return the failure of a host whose sshd does not authenticate the master."""
        path, key = self.target.key_path, "every key of the master"
        if path:
            key = f"{path} ({key_fingerprint(path, self.allowance)})"
        return SSHFailure(
            "key-refused-or-user-unknown",
            f"sshd refuses {key} for {self.target.user}: the key is not authorized, or the user"
            " does not exist or may not log in; sshd does not report which",
        )

    def _again(self) -> SSHFailure:
        """Log in again without a command, to distinguish a refused key from a closed connection."""
        local = ("PermitLocalCommand=yes", f"LocalCommand=echo {LOGGED_IN}")
        again = [*self.target.openssh(*local), "--", self.target.host, "true"]
        ended = run(again, self.allowance)
        if ended.returncode is None:
            return SSHFailure("login-time-out", "a second login hangs")
        if ended.returncode == 0 or LOGGED_IN in ended.stdout:
            return self.describe_session(ended.returncode)
        return self.describe_refused_key()
