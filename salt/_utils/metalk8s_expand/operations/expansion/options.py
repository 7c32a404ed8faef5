"""Parse the arguments that control how an expansion runs.

An expansion, or run, is one execution of the ``expand`` command, which adds nodes to the cluster.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE
from metalk8s_expand.commands.arguments import parse_all, parse_seconds, validate_flags
from metalk8s_expand.commands.request import ExpandRequest
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.hints import format_command
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH

# A full digest (the hash that identifies a plan) has 64 characters. A shorter prefix than this
# could easily match another plan.
MIN_DIGEST_LENGTH = 8
_DIGEST_PATTERN = re.compile(rf"[0-9a-f]{{{MIN_DIGEST_LENGTH},64}}")


@dataclass(frozen=True)
class ExpandOptions:
    """The options of ``expand`` and ``add_node``, apart from the selection of nodes."""

    # Continue without the hosts that fail the preflight checks.
    skip_failed: bool = False
    # None runs the smoke test on the nodes that the run deploys. True runs it on all selected
    # nodes, and also fails them if it is inconclusive. False turns it off.
    probe: bool | None = None
    # Run only if the plan's digest (the hash that ``plan`` prints) starts with this.
    digest: str | None = None
    # How long to wait for the lock.
    wait_s: float = 0.0
    # Plan and check the hosts, but change nothing.
    dry_run: bool = False
    # Show the plan and prompt the operator before starting.
    confirm: bool = False
    # Show every detail of the plan, in a preview or at the prompt.
    verbose: bool = False

    @classmethod
    def parse(
        cls,
        skip_failed: object = False,
        probe: object = None,
        plan: object = None,
        wait_s: float = 0.0,
        dry_run: object = False,
    ) -> ExpandOptions:
        """Validate the runner's arguments. Raises one SettingsError that lists all mistakes."""
        digest, seconds, _ = parse_all(
            lambda: parse_digest(plan),
            lambda: parse_seconds("wait_s", wait_s),
            lambda: validate_flags(
                skip_failed=skip_failed, probe=False if probe is None else probe, dry_run=dry_run
            ),
        )
        probe_flag = None if probe is None else bool(probe)
        return cls(bool(skip_failed), probe_flag, digest, seconds, bool(dry_run))

    def with_confirm(self, confirm: object) -> ExpandOptions:
        """Return a copy with ``confirm`` set. Raises SettingsError if it is not a boolean."""
        validate_flags(confirm=confirm)
        return replace(self, confirm=bool(confirm))

    def with_verbose(self, verbose: object) -> ExpandOptions:
        """Return a copy with ``verbose`` set. Raises SettingsError if it is not a boolean."""
        validate_flags(verbose=verbose)
        return replace(self, verbose=bool(verbose))


def parse_digest(value: object) -> str | None:
    """Validate and return the ``plan=`` argument: the hash of a reviewed plan, or a prefix of it.

    Return None if the argument was not given. Raises SettingsError unless it has 8 to 64 lowercase
    hexadecimal digits.
    """
    if value is None:
        return None
    digest = str(value)
    if isinstance(value, bool) or not _DIGEST_PATTERN.fullmatch(digest):
        hint = (
            f"copy at least the first {MIN_DIGEST_LENGTH} characters of the digest, in quotes, from"
            f" the last line that this prints: {format_command('plan')}"
        )
        raise SettingsError(
            INVALID_ARGUMENTS_MESSAGE,
            problems=[InvalidField("plan", value, "is not the digest of a plan", hint)],
        )
    return digest


def format_apply_command(digest: str, options: ExpandOptions) -> str:
    """Return the command line that runs a previewed plan.

    The saved plan has the selection of nodes, but none of these options.
    """
    return format_command(
        "expand",
        plan=digest[:SHORT_DIGEST_LENGTH],
        skip_failed=options.skip_failed or None,
        probe=options.probe,
        wait_s=options.wait_s or None,
        confirm=options.confirm or None,
    )


def format_resume_command(request: ExpandRequest, options: ExpandOptions) -> str:
    """Return the command line that resumes this run with the same options.

    Two options are omitted. ``plan=DIGEST`` would no longer match, because the run changes what is
    left to do. ``confirm`` is up to the operator who runs the command.
    """
    common_arguments: dict[str, object] = {}
    if request.redeploy:
        common_arguments["redeploy"] = True
    if options.probe is not None:
        common_arguments["probe"] = options.probe
    if options.wait_s:
        common_arguments["wait_s"] = options.wait_s

    # Only ``expand`` accepts these arguments. Only ``add_node`` accepts ``request.overrides``, the
    # node's settings given on the command line.
    batch_arguments: dict[str, object] = {}
    if request.max_parallel is not None:
        batch_arguments["max_parallel"] = request.max_parallel
    if options.skip_failed:
        batch_arguments["skip_failed"] = True

    selection = request.selection
    if request.overrides or (request.takes_one_node and not batch_arguments):
        return format_command("add_node", selection.single, **request.overrides, **common_arguments)
    if selection.single and not batch_arguments:
        return format_command("expand", selection.single, **common_arguments)
    return format_command("expand", **selection.arguments(), **batch_arguments, **common_arguments)
