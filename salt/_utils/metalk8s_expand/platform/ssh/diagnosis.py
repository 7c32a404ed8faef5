"""Find out why an SSH login failed. This runs only after a failure, so healthy hosts skip it."""

from __future__ import annotations

import errno
import logging
import os
import re
import socket
import stat
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from tempfile import NamedTemporaryFile

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, to_problem
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.platform.ssh import failures, host_keys, process
from metalk8s_expand.platform.ssh.failures import (
    CAUSES_IN_SSHD_LOG,
    SSHD_LOG,
    SSHFailure,
    recognize_throttling,
)
from metalk8s_expand.platform.ssh.process import ProcessResult, TimeBudget, run
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)


# OpenSSH exits with this code for all of its own errors. A remote command can return it too.
SSH_ERROR_EXIT_CODE = 255
LOGIN_MARKER = "logged in"
# OpenSSH's debug messages for the start and the end of the key exchange.
KEY_EXCHANGE_STARTED = "SSH2_MSG_KEXINIT sent"
KEY_EXCHANGE_FINISHED = "SSH2_MSG_NEWKEYS received"
# For these causes, OpenSSH prints a framed warning of many lines that says less than our message.
CAUSES_WITH_BANNER = ("host-key-changed", "host-key-revoked", "key-file-mode")

BANNER_RECEIVED = re.compile(r"^debug1: Remote protocol version ", re.MULTILINE)
AUTHENTICATED = re.compile(r"^(Authenticated to |debug1: Authentication succeeded)", re.MULTILINE)
HOST_KEY_REJECTED = "Host key verification failed"
PERMISSION_DENIED = "Permission denied ("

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


def parse_config(output: str) -> dict[str, str]:
    """Parse the output of ``ssh -G``, OpenSSH's effective options, into values by option name."""
    return dict(line.split(" ", 1) for line in output.splitlines() if " " in line)


def describe_proxy(config: Mapping[str, str]) -> str:
    """Return the ProxyJump or ProxyCommand setting, or an empty string for a direct connection.

    OpenSSH uses no other proxy: it ignores HTTP_PROXY and similar variables.
    """
    for option, label in (("proxyjump", "ProxyJump"), ("proxycommand", "ProxyCommand")):
        value = config.get(option, "none")
        if value != "none":
            # The arguments of a ProxyCommand may contain credentials.
            return f"{label} {value.partition(' ')[0]}"
    return ""


def find_hanging_key_exchange(result: ProcessResult, debug_log: str) -> SSHFailure | None:
    """Return a failure if ssh was killed during the key exchange, according to its debug log."""
    is_unfinished = KEY_EXCHANGE_STARTED in debug_log and KEY_EXCHANGE_FINISHED not in debug_log
    if result.returncode is not None or not is_unfinished:
        return None
    return SSHFailure("key-exchange-time-out", "sshd sends its banner, but the key exchange hangs")


def build_error(
    target: Target, failure: SSHFailure, *other_failures: SSHFailure, output: str = ""
) -> UnreachableError:
    """``output`` is what OpenSSH printed. ``other_failures`` of the host are listed below it."""
    log.debug("SSH to %s failed: %s", sanitize(target.name), failure.cause)
    message = f"SSH to {target.description}: {failure.message}"
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    if lines and failure.cause not in CAUSES_WITH_BANNER:
        message += f"; OpenSSH reported: {'; '.join(lines)}"
    return UnreachableError(
        message,
        code="ssh-unreachable",
        node=target.name,
        cause=failure.cause,
        hint=failure.format_hint(target),
        log=SSHD_LOG if failure.cause in CAUSES_IN_SSHD_LOG else None,
        problems=[
            to_problem(Hint(f"{other.cause}: {other.message}; ", other.format_hint(target)))
            for other in other_failures
        ],
    )


@contextmanager
def require_openssh(target: Target) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        failure = SSHFailure("openssh-missing", f"{error.filename} does not exist on the master")
        raise build_error(target, failure) from error


@dataclass
class LoginDiagnoser:
    """Runs the checks that narrow down why an SSH login to one host failed."""

    target: Target
    budget: TimeBudget
    # OpenSSH's effective options (``ssh -G``). Filled in by ``diagnose_network``.
    config: dict[str, str] = field(default_factory=dict)

    def diagnose_network(self, seconds: float) -> SSHFailure | None:
        """Return why sshd sends no banner within ``seconds``. Behind a proxy, that is unknown."""
        result = run([*self.target.build_ssh_command(), "-G", "--", self.target.host], self.budget)
        if result.returncode == SSH_ERROR_EXIT_CODE:
            return SSHFailure("options-refused", "OpenSSH does not accept its options")
        self.config = parse_config(result.stdout)
        if self.proxy:
            return None
        host = self.config.get("hostname", self.target.host)
        port = int(self.config.get("port", self.target.port))
        family = self.config.get("addressfamily", "any")
        with self.budget.spent():
            return probe_port(host, port, family, min(seconds, self.budget.left))

    def diagnose_login(self, output: str = "") -> SSHFailure:
        """Return why a direct login failed with this ``output``, although sshd responds."""
        # The configuration is empty if ``ssh -G`` timed out.
        failure = host_keys.find_host_key_problem(self.config, self.budget) if self.config else None
        failure = failure or self.diagnose_key_file()
        if failure and output.strip():
            return failure
        # Without a common algorithm, OpenSSH exits silently before it looks at any key.
        retried = self._retry_login(output)
        if failure is None or retried.cause == failures.NO_COMMON_ALGORITHM:
            return retried
        return failure

    def diagnose_key_exchange(self) -> SSHFailure | None:
        """The key exchange sends the first full-size packets, so a hang suggests an MTU problem."""
        openssh = self.target.build_ssh_command("LogLevel=DEBUG")
        result = run([*openssh, "--", self.target.host, "true"], self.budget)
        return find_hanging_key_exchange(result, result.stderr)

    @property
    def proxy(self) -> str:
        return describe_proxy(self.config)

    def diagnose_key_file(self) -> SSHFailure | None:
        path = self.target.key_path
        return find_private_key_problem(path, self.budget) if path else None

    def describe_session(self, returncode: int) -> SSHFailure:
        """Explain a failed command by the exit code of a later ``ssh HOST true`` that logged in."""
        if returncode == 0:
            return SSHFailure(
                "connection-lost",
                "the connection was closed or the command exited with 255; a login works now",
            )
        return SSHFailure("shell-runs-no-command", "sshd accepts the login, but runs no command")

    def describe_rejected_login(self, output: str) -> SSHFailure:
        """Explain a login that ended before it was authenticated, from what OpenSSH printed."""
        if failure := failures.recognize_login_failure(output, self.target.user):
            return failure
        if not failures.is_key_rejected(output):
            return SSHFailure(
                "connection-closed", "sshd sends its banner, but closes the connection at the login"
            )
        path = self.target.key_path
        key = "every key of the master"
        if path:
            key = f"{path} ({read_key_fingerprint(path, self.budget)})"
        return SSHFailure(
            failures.KEY_REFUSED,
            f"sshd rejects {key} for {self.target.user}: the key is not authorized, or the user"
            " does not exist or may not log in; sshd does not report which",
            failures.ROOT_KEY_HINT if self.target.user == "root" else "",
        )

    def _retry_login(self, first_output: str) -> SSHFailure:
        """Log in again and run ``true``, to tell a rejected key from a closed connection."""
        options = ("LogLevel=INFO", "PermitLocalCommand=yes", f"LocalCommand=echo {LOGIN_MARKER}")
        arguments = [*self.target.build_ssh_command(*options), "--", self.target.host, "true"]
        result = run(arguments, self.budget)
        if result.returncode is None:
            return SSHFailure("login-time-out", "a second login hangs")
        if result.returncode == 0 or LOGIN_MARKER in result.stdout:
            return self.describe_session(result.returncode)
        # A host may block the second login because the first one failed.
        return self.describe_rejected_login(f"{result.stderr}\n{first_output}")


@dataclass(frozen=True)
class TracedLogin:
    """A login with a debug log, which shows how far it got behind a proxy.

    The master cannot probe a port or scan host keys there. The log is a separate file, because a
    jump host's ssh prints the same messages about its own login in ``result.stderr``.
    """

    result: ProcessResult
    log: str

    @property
    def reached_sshd(self) -> bool:
        return BANNER_RECEIVED.search(self.log) is not None

    @property
    def authenticated(self) -> bool:
        return AUTHENTICATED.search(self.log) is not None

    @property
    def output(self) -> str:
        """What the proxy and OpenSSH reported, without debug messages."""
        messages = [line for line in self.log.splitlines() if not line.startswith("debug")]
        return "\n".join([self.result.stderr, *messages])


def trace_login(diagnosis: LoginDiagnoser, command: str, stdin: str = "") -> TracedLogin:
    """Run a command over SSH with OpenSSH's debug logging."""
    target = diagnosis.target
    budget = diagnosis.budget
    openssh = target.build_ssh_command("LogLevel=DEBUG", connect_timeout=budget.left)
    with NamedTemporaryFile(prefix="metalk8s-expand-ssh-") as log:
        arguments = [*openssh, "-E", log.name, "--", target.host, command]
        result = process.run(arguments, budget, stdin)
        return TracedLogin(result, log.read(process.MAX_OUTPUT_BYTES).decode(errors="replace"))


def diagnose_proxied_login(
    diagnosis: LoginDiagnoser, first: ProcessResult, login: TracedLogin
) -> SSHFailure:
    """Return why a login failed. ``first`` is the original attempt, which has no debug log.

    The cause is ``ssh-failed`` only if the host's sshd was not reached: a removal takes every other
    cause from here as proof that the host is running.
    """
    if not login.reached_sshd:
        if failure := _diagnose_first_attempt(diagnosis, first):
            return failure
        outcome = "timed out" if login.result.returncode is None else "failed"
        message = (
            f"the connection through {diagnosis.proxy} {outcome} before the host's sshd responded"
        )
        failure = SSHFailure("ssh-failed", message)
        return failures.add_jump_host_hint(failure, login.result.stderr)
    failure = _diagnose_response(diagnosis, first, login)
    if failure.cause == "connection-lost":
        # The second login worked, so a busy jump host may have dropped the first.
        return failures.add_jump_host_hint(failure, first.stderr)
    return failure


def _diagnose_response(
    diagnosis: LoginDiagnoser, first: ProcessResult, login: TracedLogin
) -> SSHFailure:
    """Return why a login failed after it got through the proxy and reached the host's sshd."""
    if HOST_KEY_REJECTED in login.log:
        return host_keys.describe_rejection(diagnosis.config, login.log, diagnosis.budget)
    if failure := find_hanging_key_exchange(login.result, login.log):
        return failure
    if login.result.returncode is None or first.returncode is None:
        return SSHFailure("login-time-out", "sshd responds, but the login does not finish in time")
    if login.authenticated:
        return diagnosis.describe_session(login.result.returncode)
    if KEY_EXCHANGE_FINISHED not in login.log:
        failure = failures.recognize_login_failure(login.log, diagnosis.target.user)
        message = "sshd sends its banner, but the key exchange is aborted"
        return failure or SSHFailure("connection-closed", message)
    return diagnosis.diagnose_key_file() or diagnosis.describe_rejected_login(login.output)


def _diagnose_first_attempt(diagnosis: LoginDiagnoser, first: ProcessResult) -> SSHFailure | None:
    """Return why the first login failed if its output shows that it reached sshd, or else None.

    This is for when the second login, with debug logging, did not reach sshd. A host may block a
    client after one failed login, as fail2ban and PerSourcePenalties do.
    """
    if first.stdout:
        return SSHFailure("connection-lost", "the connection was closed while the command ran")
    # If a jump host rejects the login, OpenSSH's error about the lost proxy follows that message.
    last_line = first.stderr.strip().rpartition("\n")[2]
    if HOST_KEY_REJECTED in last_line:
        return host_keys.describe_rejection(diagnosis.config, first.stderr, diagnosis.budget)
    if PERMISSION_DENIED in last_line:
        return diagnosis.diagnose_key_file() or diagnosis.describe_rejected_login(last_line)
    return None


def find_private_key_problem(path: str, budget: TimeBudget) -> SSHFailure | None:
    """Return why OpenSSH cannot use this key file, or None."""
    if problem := _find_access_problem(path):
        return problem
    # Loading the key with an empty passphrase fails if it is encrypted or invalid.
    result = run(["ssh-keygen", "-y", "-P", "", "-f", path], budget)
    if result.returncode in {0, None}:
        return None
    if "passphrase" in result.stderr.rpartition(":")[2]:
        message = f"the key file {path} is encrypted with a passphrase"
        return SSHFailure("key-file-passphrase", message)
    return SSHFailure("key-file-invalid", f"{path} contains no private key that OpenSSH can read")


def read_key_fingerprint(path: str, budget: TimeBudget) -> str:
    """Return the fingerprint that ``ssh-keygen -l`` prints for this file, or "unreadable"."""
    result = run(["ssh-keygen", "-lf", path], budget)
    return result.stdout.split()[1] if result.returncode == 0 else "unreadable"


def _find_access_problem(path: str) -> SSHFailure | None:
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return SSHFailure("key-file-missing", f"the key file {path} does not exist")
    except OSError as exc:
        message = f"the key file {path} cannot be accessed: {exc.strerror}"
        return SSHFailure("key-file-unreadable", message)
    if not stat.S_ISREG(status.st_mode):
        return SSHFailure("key-file-invalid", f"{path} is not a regular file")
    if not os.access(path, os.R_OK):
        message = f"the key file {path} cannot be read by the user with the ID {os.getuid()}"
        return SSHFailure("key-file-unreadable", message)
    # OpenSSH checks the mode only if the current user owns the file.
    mode = stat.S_IMODE(status.st_mode)
    if status.st_uid == os.getuid() and mode & 0o077:
        message = f"the key file {path} is accessible to other users (mode {mode:04o})"
        return SSHFailure("key-file-mode", message)
    return None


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
