"""Run commands and scripts on hosts over OpenSSH, copy a file to them, and fetch their keys.

salt-ssh gets the same options from the roster, so a check here predicts whether
salt-ssh will work. A healthy host needs a single ``ssh`` process, even for a Python script,
because the host's shell selects the interpreter. Failures are diagnosed afterwards.
"""

from __future__ import annotations

import json
import logging
import secrets
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from importlib.abc import InspectLoader
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Any, cast

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, Text, build_command
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.parsing.schema import Schema, find_schema_error
from metalk8s_expand.platform.sanitize import redact_json, sanitize
from metalk8s_expand.platform.ssh import failures, host_keys, process
from metalk8s_expand.platform.ssh.diagnosis import (
    SSH_ERROR_EXIT_CODE,
    LoginDiagnoser,
    build_error,
    describe_proxy,
    diagnose_proxied_login,
    parse_config,
    probe_port,
    require_openssh,
    trace_login,
)
from metalk8s_expand.platform.ssh.failures import SSHD_LOG, SSHFailure
from metalk8s_expand.platform.ssh.host_keys import HostKey
from metalk8s_expand.platform.ssh.process import ProcessResult, TimeBudget
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)


# The connect timeout of the first attempt. If a host sends no SSH banner in this time, ssh exits so
# that another host's ssh can start (see ``process``), and we wait for the banner with a plain
# socket instead.
RETRY_WINDOW_S = 2.0
# Other phases of a login can be slow, but sshd sends its banner promptly or not at all. We wait for
# it for half the timeout, up to this limit, so that an unresponsive host at the end of a long list
# finishes soon after the healthy ones.
MAX_BANNER_TIMEOUT_S = 10.0
MIN_PROBE_TIMEOUT_S = 1.0
LOGIN_TIME_OUT = "login-time-out"
# Extra time for the diagnosis when the deadline has already passed.
DIAGNOSIS_TIMEOUT_S = 2.0
# The only Python on a minimal RHEL 8.
PLATFORM_PYTHON = "/usr/libexec/platform-python"
# Our scripts need Python 3.6.
PYTHON_VERSION_CHECK = "import sys; sys.exit(sys.version_info < (3, 6))"
# Python's options: write no bytecode, ignore user and site packages, read the script from stdin.
PYTHON_OPTIONS = ("-BIS", "-")
SUDO_PREFIX = "sudo -n -- "

# salt-ssh's default, which every user may write to.
DIRECTORY = "/var/tmp"
# Any small file will do, and this one is neither secret nor missing on any master.
SAMPLE_FILE = "/etc/os-release"

# How long to probe the port of a host that offered no key.
PROBE_TIMEOUT_S = 2.0
# A connection negotiates one key, so each family needs a separate connection.
KEY_FAMILIES = (
    "ssh-ed25519",
    "ecdsa-sha2-nistp256,ecdsa-sha2-nistp384,ecdsa-sha2-nistp521",
    "rsa-sha2-512,rsa-sha2-256",
)
# OpenSSH does not pass these on to a jump host's ssh, which verifies its host key as usual.
SCAN_OPTIONS = (
    "StrictHostKeyChecking=accept-new",
    "GlobalKnownHostsFile=/dev/null",
    "VerifyHostKeyDNS=no",
    "PreferredAuthentications=none",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "PermitLocalCommand=no",
)


def run(
    target: Target, command: Sequence[str], stdin: str = "", timeout: float = 10.0
) -> ProcessResult:
    """Run a command, which must be idempotent: it is retried if sshd is slow to send its banner.

    Raises UnreachableError with a ``cause`` if the connection or the login fails, or the command
    times out. The diagnosis takes a few seconds beyond ``timeout``.
    """
    arguments = ["sudo", "-n", "--", *command] if target.sudo else command
    with require_openssh(target):
        return _run(target, shlex.join(arguments), stdin, timeout)


def _run(target: Target, command: str, stdin: str, timeout: float) -> ProcessResult:
    budget = TimeBudget(timeout)
    connect_timeout = min(RETRY_WINDOW_S, timeout)
    result = _attempt(target, command, stdin, budget, connect_timeout)
    if _has_completed(result):
        return result

    budget.at_least(DIAGNOSIS_TIMEOUT_S)
    diagnosis = LoginDiagnoser(target, budget)
    banner_timeout = min(timeout / 2, MAX_BANNER_TIMEOUT_S)
    probe_timeout = max(MIN_PROBE_TIMEOUT_S, banner_timeout - result.elapsed)
    failure = None if result.flooded else diagnosis.diagnose_network(probe_timeout)
    banner_is_late = (
        result.returncode == SSH_ERROR_EXIT_CODE
        and result.elapsed >= connect_timeout
        and not result.stdout
    )
    if diagnosis.proxy:
        return _retry_through_proxy(diagnosis, result, command, stdin, timeout, banner_is_late)

    if failure is not None and failures.is_key_rejected(result.stderr):
        # sshd did respond. It or fail2ban blocks the master only because that login failed.
        failure = diagnosis.diagnose_key_file() or diagnosis.describe_rejected_login(result.stderr)
    if failure is None and banner_is_late:
        log.debug("SSH to %s: the banner arrived late, retrying", sanitize(target.name))
        result = _attempt(target, command, stdin, budget, budget.left)
        if _has_completed(result):
            return result
        budget.at_least(DIAGNOSIS_TIMEOUT_S)

    failure = failure or _diagnose_killed_process(result, timeout)
    if failure is not None and failure.cause == LOGIN_TIME_OUT:
        budget.at_least(DIAGNOSIS_TIMEOUT_S)
        failure = diagnosis.diagnose_key_exchange() or failure
    raise build_error(
        target, failure or diagnosis.diagnose_login(result.stderr), output=result.stderr
    )


def _retry_through_proxy(
    diagnosis: LoginDiagnoser,
    first: ProcessResult,
    command: str,
    stdin: str,
    timeout: float,
    banner_is_late: bool,
) -> ProcessResult:
    """Diagnose the failed ``first`` attempt, or repeat it if the proxy may just be slow."""
    target = diagnosis.target
    # The proxy setting is not logged: a ProxyCommand may contain credentials.
    log.debug("SSH to %s: tracing the login through its proxy", sanitize(target.name))
    login = trace_login(diagnosis, command, stdin) if banner_is_late else None
    last = login.result if login else first
    if _has_completed(last):
        return last
    failure = _diagnose_killed_process(last, timeout)
    if failure is not None and failure.cause != LOGIN_TIME_OUT:
        raise build_error(target, failure, output=last.stderr)
    if login is None:
        # The first attempt waited RETRY_WINDOW_S for the banner. With less time, this one could
        # miss an sshd that responded then.
        diagnosis.budget.at_least(RETRY_WINDOW_S + DIAGNOSIS_TIMEOUT_S)
        login = trace_login(diagnosis, "true")
    elif login.authenticated and last.returncode == SSH_ERROR_EXIT_CODE:
        failure = SSHFailure("connection-lost", "the connection was closed after the login")
        raise build_error(target, failure, output=last.stderr)
    diagnosis.budget.at_least(DIAGNOSIS_TIMEOUT_S)
    output = login.output if banner_is_late else first.stderr
    raise build_error(target, diagnose_proxied_login(diagnosis, first, login), output=output)


def _attempt(
    target: Target, command: str, stdin: str, budget: TimeBudget, connect_timeout: float
) -> ProcessResult:
    openssh = target.build_ssh_command(connect_timeout=connect_timeout)
    result = process.run([*openssh, "--", target.host, command], budget, stdin)
    # The command, its input and its output may contain secrets and must not be logged.
    outcome = "killed" if result.returncode is None else f"exit code {result.returncode}"
    host = f"{sanitize(target.name)} ({sanitize(target.description)})"
    log.debug("SSH to %s: %s after %.1f s", host, outcome, result.elapsed)
    return result


def _has_completed(result: ProcessResult) -> bool:
    """Return whether the remote command ran to completion, with any exit code of its own."""
    return result.returncode not in (SSH_ERROR_EXIT_CODE, None)


def _diagnose_killed_process(result: ProcessResult, timeout: float) -> SSHFailure | None:
    """Return why we had to kill ssh, or None if it exited by itself."""
    if result.flooded:
        output = sanitize(result.stdout or result.stderr, 80)
        return SSHFailure("output-flood", f"it prints endless output: {output}")
    if result.returncode is not None:
        return None
    if result.stdout:
        problem = (
            f"the login succeeded, but the command did not finish within {timeout:.0f} s;"
            f" it printed '{sanitize(result.stdout, 80)}'"
        )
        return SSHFailure("command-time-out", problem)
    return SSHFailure(
        LOGIN_TIME_OUT, f"sshd responds, but the login did not finish within {timeout:.0f} s"
    )


def run_python(target: Target, source: str, argument: str, timeout: float) -> ProcessResult:
    """Pass ``source`` on standard input, so that no file is copied to the host."""
    arguments = ["/bin/sh", "-c", build_python_launcher(target.sudo), "sh", argument]
    # As in salt-ssh, only the Python interpreter runs under sudo, not the shell that starts it:
    # sudoers may permit nothing else.
    return run(replace(target, sudo=False), arguments, stdin=source, timeout=timeout)


def build_python_launcher(sudo: bool) -> str:
    """Return a shell command that runs a Python script from standard input on a remote host.

    It uses ``python3``, or RHEL's ``platform-python`` if ``python3`` is missing or too old. The
    command is a single line without single quotes or "!", so any login shell passes it to sh
    unchanged.
    """
    is_usable = f'python3 -ISc "{PYTHON_VERSION_CHECK}" 2>/dev/null'
    # Like salt-ssh, search the user's PATH. sudo's secure_path may lead to another Python.
    find = "p=$(command -v python3 || echo python3)"
    if sudo:
        # But sudoers may permit only the one in secure_path.
        find += '; [ "$p" = /usr/bin/python3 ] || sudo -n -l "$p" >/dev/null 2>&1 || p=python3'
    select = f'{find}; q={PLATFORM_PYTHON}; if [ -x "$q" ]; then {is_usable} || p=$q; fi'
    return f'{select}; exec {SUDO_PREFIX if sudo else ""}"$p" {" ".join(PYTHON_OPTIONS)} "$@"'


# Build the source of a remote script, and parse its response.
#
# A remote script is a module that needs nothing but Python 3.6. It takes one argument, and prints
# its response on one line: its constant ``MARK``, followed by a JSON object.


@dataclass(frozen=True)
class ScriptResult:
    """What a script printed on a node's host. Only ``response`` is redacted."""

    node: str
    script: ModuleType
    process: ProcessResult

    @cached_property
    def response(self) -> dict[str, Any] | None:
        """The unvalidated response, or None if the script printed none."""
        return parse_response(self.process.stdout, self.script.MARK)

    @property
    def other_lines(self) -> list[str]:
        """The rest of the standard output, such as a banner of the login shell."""
        lines = self.process.stdout.splitlines()
        return [line for line in lines if line.strip() and not line.startswith(self.script.MARK)]

    def require(
        self, schema: Schema, invalid_code: str = "invalid-host-response"
    ) -> dict[str, Any]:
        """Return the response. Raise UnreachableError if it is missing or violates ``schema``."""
        if self.response is None:
            raise self.build_error()
        if problem := find_schema_error(self.response, schema, "its response"):
            raise UnreachableError(
                f"the output of {self._description} cannot be used: {problem}",
                code=invalid_code,
                node=self.node,
                hint="log in by hand, and find the program that replaces python3 or its output",
            )
        return self.response

    def build_error(self, hint: Text = "", code: str = "script-failed") -> UnreachableError:
        """Build the error for a missing response. It quotes the script's output."""
        output = self.process.stderr.strip() or self.process.stdout.strip() or "no output"
        return UnreachableError(
            f"{self._description} exited with {self.process.returncode}: {sanitize(output, 300)}",
            code=code,
            node=self.node,
            hint=hint or build_ssh_hint(self.node),
            log=SSHD_LOG,
        )

    @property
    def _description(self) -> str:
        return f"the script {self.script.__name__.rpartition('.')[2]}.py"


def build_source(script: ModuleType, request: Mapping[str, object] | None) -> str:
    # Ask the loader, because the modules of an installed archive are not separate files.
    loader = cast("InspectLoader", script.__loader__)
    source = cast("str", loader.get_source(script.__name__))
    if request is not None:
        source = f"import json\nREQUEST = json.loads({json.dumps(request)!r})\n{source}"
    return source


def parse_response(output: str, mark: str) -> dict[str, Any] | None:
    """Return the JSON object on the last line that starts with ``mark``, if it is valid."""
    lines = [line for line in output.splitlines() if line.startswith(mark)]
    if not lines:
        return None
    try:
        document = json.loads(lines[-1].removeprefix(mark))
    except (ValueError, RecursionError):
        return None
    return redact_json(document) if isinstance(document, dict) else None


def build_ssh_hint(node: str) -> Hint:
    """Suggest ``check_ssh``, which works only for a declared node."""
    return Hint(
        "add the node to the declaration if it is not there, and test SSH on the master: ",
        build_command("check_ssh", node),
    )


# Try to copy a file to a host, with the program and the options that salt-ssh uses.
#
# The master's ``scp`` decides the protocol: SFTP since OpenSSH 9 and on RHEL 9, and otherwise the
# older one, which needs ``scp`` on the host.


def try_copy(target: Target, timeout: float) -> str:
    """Copy a file and delete it. Return scp's error, or an empty string on success.

    Raises UnreachableError if the result says nothing about copying, because SSH itself fails.
    """
    path = f"{DIRECTORY}/.metalk8s-expand-{secrets.token_hex(8)}"
    result = _copy(target, path, timeout)
    if result.returncode:
        # A busy sshd drops connections at random, which scp reports like a broken subsystem.
        result = _copy(target, path, timeout)
    # A failed copy may have created the file too. This also shows that logins still work.
    run(replace(target, sudo=False), ["rm", "-f", path], timeout=timeout)
    if result.returncode is None:
        failure = SSHFailure("command-time-out", f"scp did not finish within {timeout:.0f} s")
        raise build_error(target, failure)
    if result.returncode == 0:
        return ""
    return " ".join(result.stderr.split()) or f"scp exited with {result.returncode}"


def _copy(target: Target, path: str, timeout: float) -> ProcessResult:
    # scp separates a path from its host as a URL separates a port.
    destination = join_host_port(target.host, path)
    options = target.build_options(connect_timeout=timeout)
    with require_openssh(target):
        return process.run(["scp", *options, "--", SAMPLE_FILE, destination], TimeBudget(timeout))


# Fetch a host's public SSH keys over the same network route that a login would take.
#
# Normally this uses ``ssh-keyscan``, but that ignores OpenSSH's configuration. If the configuration
# sets a proxy or a source address, ``ssh`` itself connects instead and saves the key to a temporary
# file, without offering any credentials.


@dataclass(frozen=True)
class Scan:
    """The unverified SSH host keys that a host offered, ed25519 first, and its address and port."""

    host: str
    port: int
    # The option that names the proxy, with its value; empty for a direct connection.
    proxy: str
    keys: list[HostKey]
    # What ssh and the proxy reported if there is no key.
    output: str = ""
    # Why there is no key, if that is known.
    failure: SSHFailure | None = None


def scan(target: Target, timeout: float) -> Scan:
    """Raises UnreachableError if OpenSSH is missing or rejects its configuration."""
    with require_openssh(target):
        return _scan_target(target, TimeBudget(timeout))


def _scan_target(target: Target, budget: TimeBudget) -> Scan:
    result = process.run([*target.build_ssh_command(), "-G", "--", target.host], budget)
    if result.returncode != 0:
        rejection = SSHFailure("options-refused", "OpenSSH cannot evaluate its configuration")
        raise build_error(target, rejection, output=result.stderr)
    config = parse_config(result.stdout)
    host = config["hostname"]
    port = int(config["port"])
    proxy = describe_proxy(config)
    if proxy or "bindaddress" in config or "bindinterface" in config:
        keys, output = _scan_with_ssh(target, config, budget)
        failure: SSHFailure | None = None
        if proxy and not keys:
            failure = failures.add_jump_host_hint(SSHFailure("ssh-failed", ""), output)
        return Scan(host, port, proxy, keys, output, failure if failure and failure.hint else None)
    family = config.get("addressfamily", "any")
    keys = host_keys.scan_keys(host, port, budget.left, family)
    failure = None if keys else probe_port(host, port, family, PROBE_TIMEOUT_S)
    return Scan(host, port, proxy, keys, failure=failure)


def _scan_with_ssh(
    target: Target, config: Mapping[str, str], budget: TimeBudget
) -> tuple[list[HostKey], str]:
    """Return a host's keys and, if there are none, the error output of the first attempt."""
    options = list(SCAN_OPTIONS)
    # OpenSSH does not save a key that this command returns. Before 8.5, it rejects the option.
    if "knownhostscommand" in config:
        options.append("KnownHostsCommand=none")
    keys: list[HostKey] = []
    outputs = []
    with TemporaryDirectory(prefix="metalk8s-expand-ssh-") as directory:
        for number, algorithms in enumerate(KEY_FAMILIES):
            known_hosts = Path(directory) / str(number)
            known_hosts.touch()
            own = (f"UserKnownHostsFile={known_hosts}", f"HostKeyAlgorithms={algorithms}")
            openssh = target.build_ssh_command(*own, *options, connect_timeout=budget.left)
            result = process.run([*openssh, "-N", "--", target.host], budget)
            outputs.append(result.stderr)
            offered = host_keys.parse_keys(known_hosts.read_text(errors="replace"))
            keys += host_keys.select_valid_keys(offered)
            if result.returncode is None:
                break
    return keys, "" if keys else outputs[0]


class SshClient:
    """Runs commands and scripts on hosts. It keeps no connections, so threads can share it."""

    def run(self, target: Target, arguments: Sequence[str], timeout: float = 10.0) -> ProcessResult:
        """Run an idempotent command. A failure takes a few more seconds to diagnose."""
        return run(target, arguments, timeout=timeout)

    def run_script(
        self,
        target: Target,
        script: ModuleType,
        argument: str,
        timeout: float,
        request: Mapping[str, object] | None = None,
    ) -> ScriptResult:
        """Run a script in one SSH call. Raise UnreachableError if that call fails or times out.

        ``argument`` appears in process lists. Pass large or secret input as ``request``, which
        travels on standard input and becomes the script's global ``REQUEST``.
        """
        source = build_source(script, request)
        process = run_python(target, source, argument, timeout)
        return ScriptResult(target.name, script, process)

    def try_copy(self, target: Target, timeout: float) -> str:
        """Copy a file as salt-ssh does, and delete it. Return scp's error, or "" on success."""
        return try_copy(target, timeout)

    def scan_keys(self, target: Target, timeout: float) -> Scan:
        """Fetch a host's public keys without logging in. A silent host has none."""
        return scan(target, timeout)
