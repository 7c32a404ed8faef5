"""Find out why an SSH login failed. This runs only after a failure, so healthy hosts skip it."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field

from metalk8s_expand.clients.ssh import host_keys
from metalk8s_expand.clients.ssh.failures import SSHFailure
from metalk8s_expand.clients.ssh.port_probe import probe_port
from metalk8s_expand.clients.ssh.private_key import find_private_key_problem, read_key_fingerprint
from metalk8s_expand.clients.ssh.process import TimeBudget, run
from metalk8s_expand.clients.ssh.target import Target
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.sanitize import sanitize

log = logging.getLogger(__name__)

# OpenSSH exits with this code for all of its own errors. A remote command can return it too.
SSH_ERROR_EXIT_CODE = 255
LOGIN_MARKER = "logged in"
# OpenSSH's debug messages for the start and the end of the key exchange.
KEY_EXCHANGE_STARTED = "SSH2_MSG_KEXINIT sent"
KEY_EXCHANGE_FINISHED = "SSH2_MSG_NEWKEYS received"
SSHD_LOG = "journalctl --unit ssh --unit sshd on the host"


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
            return f"{label} {value}"
    return ""


def build_error(
    target: Target, failure: SSHFailure, *other_failures: SSHFailure, output: str = ""
) -> UnreachableError:
    """Build the UnreachableError for a diagnosed SSH failure, with a hint on how to fix it.

    The message quotes ``output``, which is what OpenSSH printed. Any ``other_failures`` of the same
    host are listed below it.
    """
    log.debug("SSH to %s failed: %s", sanitize(target.name), failure.cause)
    message = f"SSH to {target.description}: {failure.message}"
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    # OpenSSH's warning about a changed key is twenty lines long and says less than our message.
    if lines and failure.cause != "host-key-changed":
        message += f"; OpenSSH said: {'; '.join(lines)}"
    return UnreachableError(
        message,
        code="ssh-unreachable",
        node=target.name,
        cause=failure.cause,
        hint=_format_hint(target, failure),
        log=SSHD_LOG,
        problems=[
            f"{other.cause}: {other.message}; {_format_hint(target, other)}"
            for other in other_failures
        ],
    )


def _format_hint(target: Target, failure: SSHFailure) -> str:
    return failure.format_hint(target.host, target.port, target.user, target.key_path)


@dataclass
class LoginDiagnoser:
    """Runs the checks that narrow down why an SSH login to one host failed.

    It holds what the checks need: the host's connection settings (``target``) and the time that
    they may still take (``budget``). The checks report what they find as an ``SSHFailure``.
    """

    target: Target
    budget: TimeBudget
    # OpenSSH's effective options (``ssh -G``). Filled in by ``diagnose_network``.
    config: dict[str, str] = field(default_factory=dict)

    def diagnose_network(self, seconds: float) -> SSHFailure | None:
        """Connect to the SSH port, and return why sshd sends no banner within ``seconds``.

        Returns None if the banner arrives, or if the host is behind a proxy and cannot be tested
        this way. Also stores OpenSSH's effective options in ``config``, which the other checks
        need.
        """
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

    def diagnose_login(self) -> SSHFailure:
        """Return why a login without a proxy failed even though sshd responds.

        This checks the host key, then the master's private key file, and finally logs in again.
        """
        # The configuration is empty if ``ssh -G`` timed out.
        if self.config and (failure := host_keys.find_host_key_problem(self.config, self.budget)):
            return failure
        return self.diagnose_key_file() or self._retry_login()

    def diagnose_key_exchange(self) -> SSHFailure | None:
        """Return a failure if the login hangs during the key exchange, or None.

        The key exchange sends the first full-size packets, so a hang there suggests an MTU
        problem.
        """
        openssh = self.target.build_ssh_command("LogLevel=DEBUG")
        result = run([*openssh, "--", self.target.host, "true"], self.budget)
        if (
            result.returncode is None
            and KEY_EXCHANGE_STARTED in result.stderr
            and KEY_EXCHANGE_FINISHED not in result.stderr
        ):
            return SSHFailure(
                "key-exchange-time-out", "sshd sends its banner, but the key exchange hangs"
            )
        return None

    @property
    def proxy(self) -> str:
        return describe_proxy(self.config)

    def diagnose_key_file(self) -> SSHFailure | None:
        """Return what is wrong with the master's private key file, or None."""
        path = self.target.key_path
        return find_private_key_problem(path, self.budget) if path else None

    def describe_session(self, returncode: int) -> SSHFailure:
        """Explain why an SSH command failed, given that sshd then accepted a test login.

        ``returncode`` is the exit code of that test, ``ssh HOST true``. Zero suggests that the
        original command lost its connection; anything else means that the account cannot run
        commands.
        """
        if returncode == 0:
            return SSHFailure(
                "connection-lost",
                "the connection was closed or the command ended with 255; a login works now",
            )
        return SSHFailure("shell-runs-no-command", "sshd accepts the login, but runs no command")

    def describe_refused_key(self) -> SSHFailure:
        """Explain the failure when sshd rejects the master's key."""
        path = self.target.key_path
        key = "every key of the master"
        if path:
            key = f"{path} ({read_key_fingerprint(path, self.budget)})"
        return SSHFailure(
            "key-refused-or-user-unknown",
            f"sshd refuses {key} for {self.target.user}: the key is not authorized, or the user"
            " does not exist or may not log in; sshd does not report which",
        )

    def _retry_login(self) -> SSHFailure:
        """Log in again and run ``true``, to tell a rejected key from a closed connection."""
        local_command = ("PermitLocalCommand=yes", f"LocalCommand=echo {LOGIN_MARKER}")
        arguments = [*self.target.build_ssh_command(*local_command), "--", self.target.host, "true"]
        result = run(arguments, self.budget)
        if result.returncode is None:
            return SSHFailure("login-time-out", "a second login hangs")
        if result.returncode == 0 or LOGIN_MARKER in result.stdout:
            return self.describe_session(result.returncode)
        return self.describe_refused_key()
