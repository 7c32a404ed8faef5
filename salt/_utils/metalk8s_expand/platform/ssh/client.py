"""Run commands and scripts on hosts, copy a file to them, and fetch their keys.

salt-ssh gets the same options from the roster, so what works here also works for it.
"""

from __future__ import annotations

import json
import math
import secrets
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from types import ModuleType
from typing import Any

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, Text, build_command
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.parsing.schema import Schema, find_schema_error
from metalk8s_expand.platform.sanitize import redact_json, sanitize
from metalk8s_expand.platform.script_source import assemble
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.diagnosis import build_error, diagnose, require_openssh
from metalk8s_expand.platform.ssh.failures import SSHD_LOG, LoginStage, SSHFailure
from metalk8s_expand.platform.ssh.host_keys import HostKey, parse_offered_keys
from metalk8s_expand.platform.ssh.login import GRACE_S, log_in
from metalk8s_expand.platform.ssh.process import ProcessResult
from metalk8s_expand.platform.ssh.target import Target

# A login can be slow, but sshd sends its banner promptly or not at all.
MAX_BANNER_TIMEOUT_S = 10.0

# The only Python on a minimal RHEL 8.
PLATFORM_PYTHON = "/usr/libexec/platform-python"
# Write no bytecode, ignore user and site packages, and read the script from standard input.
PYTHON_OPTIONS = ("-BIS", "-")

# Where salt-ssh copies its files.
DIRECTORY = "/var/tmp"
# It is small, and neither secret nor missing on any master.
SAMPLE_FILE = "/etc/os-release"

# The algorithms of each key type. A type takes a connection without a login, and sshd 9.8 blocks a
# client after about 15 of those: https://man.openbsd.org/sshd_config#PerSourcePenalties
KEY_TYPES = {
    "ed25519": "ssh-ed25519",
    "ecdsa": "ecdsa-sha2-nistp256,ecdsa-sha2-nistp384,ecdsa-sha2-nistp521",
    "rsa": "rsa-sha2-512,rsa-sha2-256",
}
ROUTING_OPTIONS = ("proxyjump", "proxycommand", "bindaddress", "bindinterface")
# Save any key, and offer no credentials. A jump host's ssh does not inherit these.
SCAN_OPTIONS = (
    "StrictHostKeyChecking=accept-new",
    "GlobalKnownHostsFile=/dev/null",
    "VerifyHostKeyDNS=no",
    "PreferredAuthentications=none",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "PermitLocalCommand=no",
)


@dataclass(frozen=True)
class ScriptResult:
    """What a script printed on a node's host. Only ``response`` is redacted."""

    node: str
    script: ModuleType
    process: ProcessResult

    @cached_property
    def response(self) -> dict[str, Any] | None:
        """Not validated, and None if the script printed none."""
        return parse_response(self.process.stdout, self.script.MARK)

    @property
    def other_lines(self) -> list[str]:
        """The rest of the standard output, such as a greeting of the login shell."""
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


@dataclass(frozen=True)
class Scan:
    """The unverified keys that a host offered, ed25519 first."""

    host: str
    port: int
    keys: list[HostKey]
    # Why there is no key.
    failure: SSHFailure | None = None


class SshClient:
    """It keeps no connections, so threads can share it.

    If SSH itself fails or times out, the methods raise an UnreachableError with a ``cause``.
    """

    def run(self, target: Target, arguments: Sequence[str], timeout: float = 10.0) -> ProcessResult:
        return run(target, arguments, "", timeout)

    def run_script(
        self,
        target: Target,
        script: ModuleType,
        argument: str,
        timeout: float,
        request: Mapping[str, object] | None = None,
    ) -> ScriptResult:
        """Pipe a module to the host's Python. It prints its ``MARK`` and a JSON object on a line.

        ``argument`` appears in process lists. Pass large or secret input as ``request``, which
        travels on standard input and becomes the script's global ``REQUEST``.
        """
        # As in salt-ssh, only Python runs under sudo, because sudoers may permit nothing else.
        arguments = ["/bin/sh", "-c", build_python_launcher(target.sudo), "sh", argument]
        result = run(replace(target, sudo=False), arguments, build_source(script, request), timeout)
        return ScriptResult(target.name, script, result)

    def try_copy(self, target: Target, timeout: float) -> str:
        """Copy a file as salt-ssh does, and delete it. Return scp's error, or "" on success."""
        path = f"{DIRECTORY}/.metalk8s-expand-{secrets.token_hex(8)}"
        # scp separates a path from its host as a URL separates a port.
        files = [SAMPLE_FILE, join_host_port(target.host, path)]
        scp = ["scp", *target.build_options(connect_timeout=timeout), "--", *files]
        with require_openssh(target):
            result = process.run_program(scp, timeout=timeout)
            if result.returncode:
                # A busy sshd drops connections at random, which scp reports like a broken host.
                result = process.run_program(scp, timeout=timeout)
        # A failed copy may have left the file too. This also raises if logins do not work at all.
        self.run(replace(target, sudo=False), ["rm", "-f", path], timeout)
        if result.returncode is None:
            failure = SSHFailure("command-time-out", f"scp did not finish within {timeout:.0f} s")
            raise build_error(target, failure)
        if result.returncode == 0:
            return ""
        return " ".join(result.stderr.split()) or f"scp exited with {result.returncode}"

    def scan_keys(self, target: Target, timeout: float) -> Scan:
        """Fetch a host's keys over the route of a login, without one. A silent host has none."""
        with require_openssh(target):
            config = _read_config(target, timeout)
            keys = []
            # ssh-keyscan counts as no failed login, but ignores OpenSSH's configuration.
            if all(config.get(option, "none") == "none" for option in ROUTING_OPTIONS):
                keys = _scan_directly(config, timeout)
                # If it finds nothing, ssh only has to say why.
                timeout = GRACE_S
            scan = Scan(config["hostname"], int(config["port"]), keys)
            return scan if keys else _scan_with_ssh(target, scan, config, timeout)


def run(
    target: Target, arguments: Sequence[str], stdin: str = "", timeout: float = 10.0
) -> ProcessResult:
    command = shlex.join(["sudo", "-n", "--", *arguments] if target.sudo else arguments)
    banner_timeout = math.ceil(min(timeout / 2, MAX_BANNER_TIMEOUT_S))
    with require_openssh(target):
        login = log_in(target, command, stdin, timeout, banner_timeout)
        if login.has_completed:
            return login.result
        if login.stage is LoginStage.PROXY and login.result.elapsed >= banner_timeout:
            # That time included the login to the jump host. If it is just slow, the host must not
            # look dead.
            login = log_in(target, command, stdin, timeout, timeout)
        if login.has_completed:
            return login.result
        raise build_error(target, diagnose(target, login))


def _read_config(target: Target, timeout: float) -> dict[str, str]:
    """Return OpenSSH's effective options, by their names in lower case."""
    arguments = [*target.build_ssh_command(), "-G", "--", target.host]
    result = process.run_program(arguments, timeout=timeout)
    if result.returncode != 0:
        message = f"OpenSSH cannot evaluate its configuration: {sanitize(result.stderr.strip())}"
        raise build_error(target, SSHFailure("options-refused", message))
    return dict(line.split(" ", 1) for line in result.stdout.splitlines() if " " in line)


def _scan_directly(config: Mapping[str, str], timeout: float) -> list[HostKey]:
    family = {"inet": ["-4"], "inet6": ["-6"]}.get(config.get("addressfamily", ""), [])
    options = [*family, "-t", ",".join(KEY_TYPES), "-T", str(math.ceil(timeout))]
    arguments = ["ssh-keyscan", *options, "-p", config["port"], "--", config["hostname"]]
    return parse_offered_keys(process.run_program(arguments, timeout=timeout).stdout)


def _scan_with_ssh(target: Target, scan: Scan, config: Mapping[str, str], timeout: float) -> Scan:
    """Let ssh save each type of key to a temporary file."""
    # ssh saves no key that this command returns. Before OpenSSH 8.5, it rejects the option.
    own = ["KnownHostsCommand=none"] if "knownhostscommand" in config else []
    saved, logins = "", []
    for algorithms in KEY_TYPES.values():
        with process.create_directory() as directory:
            path = directory / "known_hosts"
            path.touch()
            options = [*own, f"UserKnownHostsFile={path}", f"HostKeyAlgorithms={algorithms}"]
            login = log_in(target, "true", "", timeout, timeout, [*options, *SCAN_OPTIONS])
            saved += path.read_text(errors="replace")
        logins.append(login)
        # A host that lacks this type ends the key exchange at once. Other failures would recur.
        if login.result.returncode is None or login.stage not in (
            LoginStage.KEY_EXCHANGE,
            LoginStage.LOGIN,
        ):
            break
    if keys := parse_offered_keys(saved):
        return replace(scan, keys=keys)
    return replace(scan, failure=diagnose(target, logins[0]))


def build_python_launcher(sudo: bool) -> str:
    """Return a shell command that runs a script from standard input with Python 3.6 or newer.

    It is one line without single quotes or "!", so every login shell passes it on unchanged.
    """
    # Like salt-ssh, search the user's PATH. sudo's secure_path may lead to another Python.
    steps = ["p=$(command -v python3 || echo python3)"]
    if sudo:
        # But sudoers may permit only the one in secure_path.
        steps.append('[ "$p" = /usr/bin/python3 ] || sudo -n -l "$p" >/dev/null 2>&1 || p=python3')
    is_usable = 'python3 -ISc "import sys; sys.exit(sys.version_info < (3, 6))" 2>/dev/null'
    steps.append(f'q={PLATFORM_PYTHON}; if [ -x "$q" ]; then {is_usable} || p=$q; fi')
    steps.append(f'exec {"sudo -n -- " if sudo else ""}"$p" {" ".join(PYTHON_OPTIONS)} "$@"')
    return "; ".join(steps)


def build_source(script: ModuleType, request: Mapping[str, object] | None) -> str:
    source = assemble(script)
    if request is None:
        return source
    return f"import json\nREQUEST = json.loads({json.dumps(request)!r})\n{source}"


def parse_response(output: str, mark: str) -> dict[str, Any] | None:
    """Return the redacted JSON object on the last line that starts with ``mark``, if any."""
    lines = [line for line in output.splitlines() if line.startswith(mark)]
    try:
        document = json.loads(lines[-1].removeprefix(mark))
    except (IndexError, ValueError, RecursionError):
        return None
    return redact_json(document) if isinstance(document, dict) else None


def build_ssh_hint(node: str) -> Hint:
    return Hint(
        "add the node to the declaration if it is not there, and test SSH on the master: ",
        build_command("check_ssh", node),
    )
