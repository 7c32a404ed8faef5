"""Format long lists of node names so that they fit on one line."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

# At most this many names are listed one by one.
LISTED = 5
# The text before the last number, the number and the text after it.
_NUMBERED = re.compile(r"(.*?)([0-9]+)([^0-9]*)", re.DOTALL)
# The text around the number, and the width that leading zeros give the number, or 0.
_Family = tuple[str, str, int]


def compress_names(names: Iterable[str]) -> list[str]:
    """Return the names as ranges of their last number, in the order of their first names.

    Each name is in exactly one range: ``w-[1-3,7]`` stands for w-1, w-2, w-3 and w-7, and
    ``w-[08-11]`` for w-08, w-09, w-10 and w-11. A name that has no neighbor stays as it is.
    """
    matches = {name: _NUMBERED.fullmatch(name) for name in names}
    parts = {name: match.groups() for name, match in matches.items() if match}
    # The widths of the numbers that have leading zeros, with the text around them.
    widths = {
        (before, after, len(digits))
        for before, digits, after in parts.values()
        if len(digits) > 1 and digits.startswith("0")
    }
    families: dict[_Family | str, list[int]] = {}
    for name in matches:
        if name not in parts:
            families[name] = []
            continue
        before, digits, after = parts[name]
        padded = len(digits) if (before, after, len(digits)) in widths else 0
        families.setdefault((before, after, padded), []).append(int(digits))
    return [
        family if isinstance(family, str) else _range(family, sorted(numbers))
        for family, numbers in families.items()
    ]


def format_names(names: Sequence[str], longest: int = 200) -> str:
    """Return up to five names as a list, and more of them as ranges of at most ``longest`` signs.

    A list that is longer ends with the number of the other names.
    """
    if len(names) <= LISTED:
        return ", ".join(names)
    shown: list[str] = []
    texts = compress_names(names)
    for text in texts:
        if shown and len(", ".join([*shown, text])) > longest:
            break
        shown.append(text if len(text) <= longest else text[: longest - 1] + "…")
    more = len(texts) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def _range(family: _Family, numbers: Sequence[int]) -> str:
    before, after, width = family
    runs: list[list[int]] = []
    for number in numbers:
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    texts = ["-".join(str(end).zfill(width) for end in sorted(set(run))) for run in runs]
    if len(numbers) == 1:
        return f"{before}{texts[0]}{after}"
    return f"{before}[{','.join(texts)}]{after}"


# The most names in one sentence.
MAX_FIRST_NAMES = 5


def format_first_names(names: Sequence[str]) -> str:
    """Return the first names and the number of further ones."""
    more = len(names) - MAX_FIRST_NAMES
    return ", ".join(names[:MAX_FIRST_NAMES]) + (f" and {more} more" if more > 0 else "")
