"""The options of ``prepare``, and the commands that repeat them."""

from __future__ import annotations

from dataclasses import dataclass

from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.platform.hints import Command, build_command
from metalk8s_expand.runs.options import RunOptions, collect_arguments, option, parse_digest


@dataclass(frozen=True)
class PrepareOptions(RunOptions):
    """The options of ``prepare``, apart from ``PlanOptions``. See ``ExpandOptions``."""

    skip_failed: bool = False
    plan: str | None = option(None, parse_digest, is_suggested=False)


def build_resume_command(request: ExpandRequest, options: PrepareOptions) -> Command:
    arguments = collect_arguments(request.options) | collect_arguments(options, confirm=False)
    return build_command("prepare", **request.selection.arguments(), **arguments)
