"""Take the command out of a hint, as an operator would copy it."""

from __future__ import annotations

import re

from metalk8s_expand.platform.messages import Text


def extract_command(hint: Text) -> str:
    """Return the first command in a hint. It follows ": " and ends at "; " or with the hint."""
    match = re.search(r": (.+?)(?:; |$)", str(hint))
    assert match, f"there is no command in {hint!r}"
    return match[1]
