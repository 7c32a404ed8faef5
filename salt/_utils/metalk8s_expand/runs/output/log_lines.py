"""The lines of progress output that are printed while nodes are added or removed.

They are also stored in the journal, so that other processes can follow the run.
"""

from __future__ import annotations

from dataclasses import dataclass

# Takes the place of the node name in a line about the cluster as a whole.
CLUSTER = "cluster"


@dataclass(frozen=True)
class NodeUpdate:
    """The node and message of a progress line, which the live terminal display shows separately."""

    node: str
    # The text to show next to the node's current step. Empty when a step starts or ends.
    detail: str = ""


@dataclass(frozen=True)
class LogLine:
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
