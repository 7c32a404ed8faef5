"""Parse the arguments that control how an expansion runs."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Any

from metalk8s_expand.commands.arguments import parse_all, parse_seconds, validate_flags
from metalk8s_expand.commands.request import ExpandRequest
from metalk8s_expand.config.settings import WRONG_ARGUMENTS
from metalk8s_expand.errors import InvalidField, SettingsError
from metalk8s_expand.hints import format_command

# A digest has 64 characters. A shorter prefix would soon match the digest of a different plan.
SHORTEST_DIGEST = 8
_DIGEST = re.compile(rf"[0-9a-f]{{{SHORTEST_DIGEST},64}}")


@dataclass(frozen=True)
class ExpandOptions:
    """How an expansion runs.

    ``skip_failed`` excludes hosts that fail the preflight. ``probe`` runs a smoke test Pod on each
    worker. ``digest`` is the start of the digest of the plan to run. ``wait_s`` are the seconds to
    wait for the lock. ``confirm`` asks the operator before the run.
    """

    skip_failed: bool = False
    probe: bool = False
    digest: str | None = None
    wait_s: float = 0.0
    dry_run: bool = False
    confirm: bool = False

    @classmethod
    def parse(
        cls,
        skip_failed: Any = False,
        probe: Any = False,
        plan: Any = None,
        wait_s: Any = 0.0,
        dry_run: Any = False,
    ) -> ExpandOptions:
        """Return the options that a runner's arguments describe. Raises SettingsError."""
        known, waits, _ = parse_all(
            lambda: parse_digest(plan),
            lambda: parse_seconds("wait_s", wait_s),
            lambda: validate_flags(skip_failed=skip_failed, probe=probe, dry_run=dry_run),
        )
        return cls(skip_failed, probe, known, waits, dry_run)

    def with_confirm(self, confirm: object) -> ExpandOptions:
        """Return these options with the flag ``confirm``. Raises SettingsError if it is no flag."""
        validate_flags(confirm=confirm)
        return replace(self, confirm=bool(confirm))

    def arguments(self) -> dict[str, object]:
        """Return the options that ``expand`` and ``add_node`` share, without their defaults.

        ``plan`` is left out: after a run, the plan is another one. ``confirm`` is a question to the
        operator who runs the command.
        """
        given = {"probe": self.probe, "wait_s": self.wait_s}
        return {name: value for name, value in given.items() if value}


def parse_digest(value: object) -> str | None:
    """Return the prefix of a plan's digest, or None if the caller gives none."""
    if value is None:
        return None
    text = str(value)
    if isinstance(value, bool) or not _DIGEST.fullmatch(text):
        remedy = (
            f"write at least the first {SHORTEST_DIGEST} characters of the digest that plan"
            " returns, in quotes"
        )
        raise SettingsError(
            WRONG_ARGUMENTS,
            problems=[InvalidField("plan", value, "is not the digest of a plan", remedy)],
        )
    return text


def format_resume_command(request: ExpandRequest, options: ExpandOptions) -> str:
    """Return the command line that resumes this request, with the options of its run.

    ``add_node`` alone accepts the declaration of a node. It has no argument for several nodes.
    """
    redeploy = {"redeploy": True} if request.redeploy else {}
    same = {**redeploy, **options.arguments()}
    several: dict[str, object] = {}
    if request.max_parallel is not None:
        several["max_parallel"] = request.max_parallel
    if options.skip_failed:
        several["skip_failed"] = True
    if request.overrides or (request.selection.single and not several):
        return format_command("add_node", request.selection.single, **request.overrides, **same)
    return format_command("expand", **request.selection.arguments(), **several, **same)
