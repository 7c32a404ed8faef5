"""The lines of progress output that are printed while nodes are added or removed.

They are also stored in the journal, so that other processes can follow the run.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

# Takes the place of the node name in a line about the cluster as a whole.
CLUSTER = "cluster"

_LEGACY_LINE = re.compile(r"\[ *[\d.]+ s\] (?P<node>\S+) +[^\s:]+: (?P<message>.*)")
_LEGACY_STEP_BOUNDARY = re.compile(r"started$|done in |(?:FAILED|stopped) after ")


@dataclass(frozen=True)
class NodeUpdate:
    """The node and message of a progress line, which the live terminal display shows separately."""

    node: str
    # The text to show next to the node's current step. Empty when a step starts or ends.
    detail: str = ""


@dataclass(frozen=True)
class LogLine:
    """One line of progress output."""

    # The line as it is printed when there is no live display. Empty if only that display shows it.
    text: str
    # None if the line is not about a single node.
    update: NodeUpdate | None = None


def format_line(elapsed_s: float, node: str, step: str, message: str, name_width: int) -> str:
    """Format a progress line, such as ``[01:05] cp-1     etcd: added as a learner``."""
    label = "" if step in ("", CLUSTER) else f"{step}: "
    return f"[{format_timer(elapsed_s)}] {node or CLUSTER:<{name_width}}  {label}{message}"


def format_timer(seconds: float) -> str:
    """Format a duration as minutes and seconds, such as ``01:05``."""
    minutes, whole_seconds = divmod(max(0, round(seconds)), 60)
    return f"{minutes:02d}:{whole_seconds:02d}"


def parse_legacy_line(text: str) -> LogLine:
    """Extract the node and message from a progress line that an earlier release stored as text.

    For example, ``[  1.5 s] w-1 deploy: waiting`` gets ``NodeUpdate("w-1", "waiting")``. A line
    that is not about a single node gets no ``NodeUpdate``.
    """
    match = _LEGACY_LINE.fullmatch(text)
    if match is None or match["node"] == CLUSTER:
        return LogLine(text)
    if _LEGACY_STEP_BOUNDARY.match(match["message"]):
        return LogLine(text, NodeUpdate(match["node"]))
    return LogLine(text, NodeUpdate(match["node"], match["message"]))
