"""The client through which the other tiers reach hosts over SSH."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import ModuleType

from metalk8s_expand.platform.ssh import command, file_copy, key_scan, scripts
from metalk8s_expand.platform.ssh.key_scan import Scan
from metalk8s_expand.platform.ssh.process import ProcessResult
from metalk8s_expand.platform.ssh.scripts import ScriptResult
from metalk8s_expand.platform.ssh.target import Target


class SshClient:
    """Runs commands and scripts on hosts. It keeps no connections, so threads can share it."""

    def run(self, target: Target, arguments: Sequence[str], timeout: float = 10.0) -> ProcessResult:
        """Run an idempotent command. A failure takes a few more seconds to diagnose."""
        return command.run(target, arguments, timeout=timeout)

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
        source = scripts.build_source(script, request)
        process = command.run_python(target, source, argument, timeout)
        return ScriptResult(target.name, script, process)

    def try_copy(self, target: Target, timeout: float) -> str:
        """Copy a file as salt-ssh does, and delete it. Return scp's error, or "" on success."""
        return file_copy.try_copy(target, timeout)

    def scan_keys(self, target: Target, timeout: float) -> Scan:
        """Fetch a host's public keys without logging in. A silent host has none."""
        return key_scan.scan(target, timeout)
