"""What the simulation records about each change to the cluster."""

from __future__ import annotations

from typing import NamedTuple

# No later command can take these back without deploying the node again.
DESTRUCTIVE = ("api server stopped", "voter removed", "key deleted", "wiped", "node deleted")
# What a run does to the rest of the cluster.
SIDE_EFFECTS = (
    "snapshot",
    "voter added",
    "dns restarted",
    "dns replica moved",
    "proxy reloaded",
    "proxy restarted",
    "controller managers killed",
    "controller manager stopped",
    "controller manager back",
)


class Event(NamedTuple):
    kind: str
    node: str
    # Whether a Salt job made the change, which may happen after its command has ended.
    is_by_job: bool = False

    def __str__(self):
        return f"{self.node} {self.kind}".strip()


def select_destructive(events):
    return [event for event in events if event.kind in DESTRUCTIVE]
