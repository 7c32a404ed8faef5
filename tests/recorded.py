"""Compare sample output in the manual with the output of a new run."""

from __future__ import annotations

import re
from collections.abc import Sequence

# Patterns for what varies between equivalent runs, and the placeholder for each.
_DIFFERS = (
    (r"\b\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?Z?", "TIME"),
    (r"\[\d\d:\d\d\]", "CLOCK"),
    (r"\b(?:\d+ min )?\d+(?:\.\d+)? s\b", "DURATION"),
    (r"\b\w+ \(DURATION\)", "LONGEST_STEP"),
    (r"\bSHA256:[\w+/]+|\bAAAA[\w+/=]+", "KEY"),
    (r"-[a-z0-9]{8,10}-[a-z0-9]{5}\b", "-POD"),
    (r"\b\d{20}\b", "JOB"),
    (r"\b\d{14}\b", "RUN"),
    # The quotes of a digest that looks like a number.
    (r"\"plan='(\w+)'\"", r"plan=\1"),
    (r"\b(?=[a-f]*\d)[0-9a-f]{12,}\b", "DIGEST"),
    (r"\b([a-z0-9-]+)_\d+_[0-9a-f]{8}\b", r"\1_PROCESS"),
    (r"(?<![\w.])\d+\.\d+(?=(?:ms|µs|s)?(?![\w.]))", "NUMBER"),
    (r"(?<= )(?:\d+[dhms])+(?= |$)", "AGE"),
    # The removal step that only applies to the etcd leader, and the counts of what is on a host.
    (r"\bleadership .*?(?=api_server )", ""),
    (r"\b\d+(?= (?:services|paths|containers)\b)", "COUNT"),
    (r"\bleader [a-z0-9-]+", "leader NODE"),
    # etcd members respond in any order, and certificates with the same expiry sort in any order.
    (r"\bhttps://[0-9.]+(?=:2379 is healthy)", "https://MEMBER"),
    (r"(?:[a-z0-9-]+ ){2}(?=TIME NUMBER\b)", "NODE CERTIFICATE "),
)


def words(text: str) -> list[str]:
    """Split an output into words, replacing whatever varies between runs with placeholders.

    Whitespace is ignored, because column widths and line breaks depend on the varying parts.
    """
    # Only a slow step prints these reminders.
    line = " ".join(re.sub(r"(?m)^\[.* so far\)$", "", text).split())
    for pattern, word in _DIFFERS:
        line = re.sub(pattern, word, line)
    return line.split()


def problems(shown: Sequence[str], printed: str) -> list[str]:
    """Compare sample output from the manual with what the command prints now.

    A line ``…`` stands for any number of lines.
    """
    actual, position = words(printed), 0
    for part in "\n".join(shown).split("…"):
        expected = words(part)
        matches = [
            index
            for index in range(position, len(actual) + 1)
            if actual[index : index + len(expected)] == expected
        ]
        if not matches:
            return [
                f"the page shows:        {' '.join(expected)}",
                f"the command prints:    {' '.join(actual)}",
            ]
        position = matches[0] + len(expected)
    return []
