"""Take the command out of a hint, as an operator would copy it."""

from __future__ import annotations

import re


def extract_command(advice: str) -> str:
    """Return the first command in a hint. It follows ": " and ends at "; " or with the hint."""
    match = re.search(r": (.+?)(?:; |$)", advice)
    assert match, f"there is no command in {advice!r}"
    return match[1]
