"""Build "did you mean" hints whose length and cost stay bounded in a large cluster."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable

# Fuzzy matching is slow for long strings.
MAX_WORD_LENGTH = 100
# Fixed sets, such as the preflight checks, are short enough to list in full. Longer lists are cut
# to SAMPLE_SIZE.
MAX_LISTED = 50
SAMPLE_SIZE = 10
# Limited because each suggestion compares a name with every node.
MAX_SUGGESTIONS = 10


def suggest(word: object, known: Iterable[str]) -> str:
    """Return a hint for a mistyped word, such as ``did you mean etcd? known: etcd, master``."""
    choices = list(known)
    name, colon, value = str(word).partition(":")
    if colon and value and name in choices:
        return f"write a space after the colon: {name}: {value[:MAX_WORD_LENGTH]}"
    # All known words are lowercase, but operators may capitalize them.
    closest = difflib.get_close_matches(str(word).lower()[:MAX_WORD_LENGTH], choices, 1)
    question = f"did you mean {closest[0]}? " if closest else ""
    return f"{question}known: {join_names(choices)}"


def suggest_names(unknown: Iterable[str], known: Collection[str]) -> dict[str, str]:
    """Return a hint for each unknown name. It is empty after the first ``MAX_SUGGESTIONS``."""
    return {
        name: suggest(name, known) if index < MAX_SUGGESTIONS else ""
        for index, name in enumerate(unknown)
    }


def join_names(names: Iterable[str], separator: str = ", ") -> str:
    """Join the names. If there are too many, join the first few and count the rest."""
    all_names = list(names)
    if len(all_names) > MAX_LISTED:
        return f"{separator.join(all_names[:SAMPLE_SIZE])} and {len(all_names) - SAMPLE_SIZE} more"
    return separator.join(all_names) or "none"
