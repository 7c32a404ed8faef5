"""Find out why an SSH login failed. This runs only after a failure, so healthy hosts skip it."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Hint
from metalk8s_expand.platform.problems import to_problem
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.platform.ssh import host_keys, known_messages
from metalk8s_expand.platform.ssh.failures import CAUSES_IN_SSHD_LOG, SSHD_LOG, SSHFailure
from metalk8s_expand.platform.ssh.port_probe import probe_port
from metalk8s_expand.platform.ssh.private_key import find_private_key_problem, read_key_fingerprint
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
    """Build the UnreachableError for a diagnosed SSH failure, with a hint on how to fix it.

    The message quotes ``output``, which is what OpenSSH printed. Any ``other_failures`` of the same
    host are listed below it.
    """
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

    def diagnose_login(self, output: str = "") -> SSHFailure:
        """Return why a login without a proxy failed even though sshd responds.

        This checks the host key, then the master's private key file, and finally logs in again.
        ``output`` is what OpenSSH printed for the failed login.
        """
        # The configuration is empty if ``ssh -G`` timed out.
        failure = host_keys.find_host_key_problem(self.config, self.budget) if self.config else None
        failure = failure or self.diagnose_key_file()
        if failure and output.strip():
            return failure
        # Without a common algorithm, OpenSSH exits silently before it looks at any key.
        retried = self._retry_login(output)
        if failure is None or retried.cause == known_messages.NO_COMMON_ALGORITHM:
            return retried
        return failure

    def diagnose_key_exchange(self) -> SSHFailure | None:
        """Return a failure if the login hangs during the key exchange, or None.

        The key exchange sends the first full-size packets, so a hang there suggests an MTU
        problem.
        """
        openssh = self.target.build_ssh_command("LogLevel=DEBUG")
        result = run([*openssh, "--", self.target.host, "true"], self.budget)
        return find_hanging_key_exchange(result, result.stderr)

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
                "the connection was closed or the command exited with 255; a login works now",
            )
        return SSHFailure("shell-runs-no-command", "sshd accepts the login, but runs no command")

    def describe_rejected_login(self, output: str) -> SSHFailure:
        """Explain a login that ended before it was authenticated, from what OpenSSH printed."""
        if failure := known_messages.recognize_login_failure(output, self.target.user):
            return failure
        if not known_messages.is_key_rejected(output):
            return SSHFailure(
                "connection-closed", "sshd sends its banner, but closes the connection at the login"
            )
        path = self.target.key_path
        key = "every key of the master"
        if path:
            key = f"{path} ({read_key_fingerprint(path, self.budget)})"
        return SSHFailure(
            known_messages.KEY_REFUSED,
            f"sshd rejects {key} for {self.target.user}: the key is not authorized, or the user"
            " does not exist or may not log in; sshd does not report which",
            known_messages.ROOT_KEY_HINT if self.target.user == "root" else "",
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
