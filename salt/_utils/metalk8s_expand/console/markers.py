"""The kinds of change that a plan lists, with their symbols and styles."""

from __future__ import annotations

from collections.abc import Mapping

from metalk8s_expand.console.text import Style

ADDED = "add"
CHANGED = "change"
REFUSED = "REFUSED"
UNCHANGED = "unchanged"
# The node is not healthy, and the expansion waits until it is.
WAITING = "wait"
SYMBOLS = {ADDED: "+", CHANGED: "~", REFUSED: "!", UNCHANGED: " ", WAITING: "?"}
STYLES: Mapping[str, Style] = {
    ADDED: "add",
    CHANGED: "change",
    REFUSED: "bad",
    UNCHANGED: "",
    WAITING: "warn",
}
