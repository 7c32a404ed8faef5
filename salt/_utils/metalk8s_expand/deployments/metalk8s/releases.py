"""The MetalK8s releases that this extension was checked against.

This only informs the operator. The adjustments follow from the rendered states of a saltenv, so
they also apply to a release that is not listed here.
"""

from __future__ import annotations

import re

# The newest known patch release of each series.
KNOWN_RELEASES = {
    "128.0": 3,
    "129.0": 2,
    "130.0": 4,
    "131.0": 11,
    "132.0": 3,
    "133.0": 18,
    "134.0": 5,
}


def is_known_release(version: str) -> bool:
    """Return whether the table covers this version. It never covers a pre-release."""
    match = re.fullmatch(r"(\d+\.\d+)\.(\d+)", version)
    if not match or match[1] not in KNOWN_RELEASES:
        return False
    return int(match[2]) <= KNOWN_RELEASES[match[1]]
