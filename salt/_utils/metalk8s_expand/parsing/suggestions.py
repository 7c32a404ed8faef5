"""Suggest what an operator meant, in a size and a time that do not grow with the cluster."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable

# The comparison with similar words takes long for long texts.
MAX_WORD = 100
# Closed sets, such as the preflight checks, are listed in full. Of longer lists, only a sample is.
MAX_LISTED = 50
SAMPLE_SIZE = 10
# Each suggestion compares a name with every node.
MAX_SUGGESTIONS = 10


def suggest(word: object, known: Iterable[str]) -> str:
    """Return a remedy: the closest known word, if any, and the known words."""
    choices = list(known)
    name, colon, value = str(word).partition(":")
    if colon and value and name in choices:
        return f"write a space after the colon: {name}: {value[:MAX_WORD]}"
    # People write names and keys in capital letters that have none.
    close = difflib.get_close_matches(str(word).lower()[:MAX_WORD], choices, 1)
    meant = f"did you mean {close[0]}? " if close else ""
    return f"{meant}known: {join_names(choices)}"


def suggest_names(unknown: Iterable[str], known: Collection[str]) -> dict[str, str]:
    """Return a remedy for each unknown name. It is empty after the first few."""
    return {
        name: suggest(name, known) if index < MAX_SUGGESTIONS else ""
        for index, name in enumerate(unknown)
    }


def join_names(names: Iterable[str], separator: str = ", ") -> str:
    """Return the names as one string, or a sample and their number if there are many."""
    listed = list(names)
    if len(listed) > MAX_LISTED:
        return f"{separator.join(listed[:SAMPLE_SIZE])} and {len(listed) - SAMPLE_SIZE} more"
    return separator.join(listed) or "none"
