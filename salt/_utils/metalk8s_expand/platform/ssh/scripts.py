"""Build the source of a remote script, and parse its response.

A remote script is a module that needs nothing but Python 3.6. It takes one argument, and prints its
response on one line: its constant ``MARK``, followed by a JSON object.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from importlib.abc import InspectLoader
from types import ModuleType
from typing import Any, cast

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Hint, Text, build_command
from metalk8s_expand.platform.parsing.schema import Schema, find_schema_error
from metalk8s_expand.platform.sanitize import redact_json, sanitize
from metalk8s_expand.platform.ssh.failures import SSHD_LOG
from metalk8s_expand.platform.ssh.process import ProcessResult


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
        "add the node to the pillar if it is not there, and test SSH on the master: ",
        build_command("check_ssh", node),
    )
