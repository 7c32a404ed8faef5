"""End the preview of any command with what to do next."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.platform.console.messages import render_error
from metalk8s_expand.platform.console.text import Block, Document, Segment, build_text_block
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Command


def render_preview(
    function: str,
    plan: Document,
    error: ExpandError | None,
    command: Command | None,
    lists_problems: bool = True,
) -> list[Block]:
    """Follow a plan with the error that refuses it, or else with the command that applies it."""
    if error:
        title = f"{function} would fail (exit code {error.retcode})"
        # Nobody can approve this plan, so its long tables must not crowd out the problems.
        shortened = [replace(block, complete=False) for block in plan]
        return shortened + render_error(error, title, lists_problems)
    if command:
        return [*plan, build_text_block(Segment("To apply it: ", "title"), command, joined=True)]
    return list(plan)
