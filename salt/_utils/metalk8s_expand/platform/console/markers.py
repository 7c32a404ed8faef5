"""The labels that the ``plan`` command gives to nodes, such as "add", with symbols and colors."""

from __future__ import annotations

from collections.abc import Mapping

from metalk8s_expand.platform.console.text import Style

ADDED = "add"
CHANGED = "change"
REFUSED = "REFUSED"
UNCHANGED = "unchanged"
# The node needs no change but is not healthy, so ``expand`` only waits until it is.
WAITING = "wait"
SYMBOLS = {ADDED: "+", CHANGED: "~", REFUSED: "!", UNCHANGED: " ", WAITING: "?"}
STYLES: Mapping[str, Style] = {
    ADDED: "add",
    CHANGED: "change",
    REFUSED: "bad",
    UNCHANGED: "",
    WAITING: "warn",
}
