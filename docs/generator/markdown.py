"""Format Markdown."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

GENERATED_NOTICE = "<!-- Do not edit: docs/generate.py writes this page from the code. -->"


def format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    for row in rows:
        cells = (
            re.sub(r"``([^`]+)``", r"`\1`", " ".join(cell.split())).replace("|", "\\|")
            for cell in row
        )
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join([*lines, ""])
