"""Recognize Salt's blackout mode, in which a minion is up but rejects jobs."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.messages import Command, Hint

# Part of the error with which such a minion rejects a job.
BLACKOUT = "Minion in blackout mode"
BLACKOUT_CODE = "minion-blackout"


def advise_on_blackout(names: Sequence[str]) -> Hint:
    command = Command(f"salt --list {shlex.quote(','.join(names))} saltutil.refresh_pillar")
    return Hint(
        f"set minion_blackout to false in the pillar or the grains of {format_names(names)};"
        " then, on the Salt master: ",
        command,
    )
