"""Compare the responses that clients received with the data on the etcd members.

The comparison finds lost acknowledged writes and stale reads. etcd revisions are unique and
increasing, and the API returns them as resourceVersion. The acknowledged revisions therefore order
all writes, and each compare-and-swap names the revision that it replaces. The comparison with etcd
needs no values, which may be encrypted. All functions are pure.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Any

WRITE, READ = "write", "read"
# Acknowledged; certainly not applied; unknown (no response, or an inconclusive one).
OK, FAILED, UNKNOWN = "ok", "failed", "unknown"
MOST = 10


@dataclass(frozen=True)
class Operation:
    """A client's request and its result.

    All times come from the same monotonic clock. ``expected`` is the revision to be replaced.
    """

    client: str
    server: str
    kind: str
    key: str
    invoked: float
    returned: float
    outcome: str
    revision: int | None = None
    expected: int | None = None
    value: str | None = None

    @property
    def title(self) -> str:
        return (
            f"{self.kind} of {self.key} by {self.client} through {self.server} (revision"
            f" {self.revision})"
        )


@dataclass(frozen=True, order=True)
class Event:
    """A change that a member holds; ``version`` counts the changes since the key's creation."""

    revision: int
    key: str
    version: int


@dataclass(frozen=True)
class MemberHistory:
    """The events of a member at the end of the run.

    They are all events after the compacted revision ``floor`` up to the revision ``end``.
    """

    name: str
    floor: int
    end: int
    events: tuple[Event, ...]


def problems(
    operations: Sequence[Operation],
    members: Sequence[MemberHistory],
    seen: Iterable[tuple[str, Event]] = (),
) -> list[str]:
    """Return a message for each violation. ``seen`` holds (member name, watched event) pairs."""
    watched_events = list(seen)
    reports = (
        unnamed(operations),
        duplicates(operations),
        disorder(operations),
        stale_reads(operations),
        values(operations),
        lost(operations, members, {event for _, event in watched_events}),
        lineage(operations, members),
        disagreement(members),
        forgotten(members, watched_events),
    )
    return [line for report in reports for line in _some(report)]


def acknowledged(operations: Iterable[Operation], kind: str = WRITE) -> list[Operation]:
    """Return the acknowledged operations that have a revision."""
    return [
        op for op in operations if op.kind == kind and op.outcome == OK and op.revision is not None
    ]


def unnamed(operations: Iterable[Operation]) -> Iterator[str]:
    """Report acknowledgements without a revision: they cannot be checked."""
    for op in operations:
        if op.outcome == OK and op.revision is None:
            yield f"the {op.title} was acknowledged without a revision"


def duplicates(operations: Iterable[Operation]) -> Iterator[str]:
    """Report two acknowledged writes with the same revision."""
    first_by_revision: dict[int, Operation] = {}
    for op in acknowledged(operations):
        other = first_by_revision.setdefault(op.revision or 0, op)
        if other is not op:
            yield f"two writes were acknowledged with one revision: {other.title}, {op.title}"


def disorder(operations: Iterable[Operation]) -> Iterator[str]:
    """Report a write that began after another had returned, but has no higher revision."""
    writes = acknowledged(operations)
    yield from (
        f"the {late.title} began after the {early.title} had returned, and has no higher revision"
        for early, late in _overtaken(writes, writes, strictly=True)
    )


def stale_reads(operations: Iterable[Operation]) -> Iterator[str]:
    """Report a read that is older than a write or a read that returned before it began."""
    by_key: defaultdict[str, list[Operation]] = defaultdict(list)
    for op in (*acknowledged(operations), *acknowledged(operations, READ)):
        by_key[op.key].append(op)
    for key_operations in by_key.values():
        reads = [op for op in key_operations if op.kind == READ]
        for early, late in _overtaken(key_operations, reads, strictly=False):
            yield (
                f"the {late.title} is older than the {early.title}, which had returned before it"
                " began"
            )


def _overtaken(
    earlier: Iterable[Operation], later: Iterable[Operation], strictly: bool
) -> Iterator[tuple[Operation, Operation]]:
    """Yield pairs where the second began after the first returned, but has a lower revision.

    With ``strictly`` an equal revision counts too.
    """
    returned = [(op.returned, number, op) for number, op in enumerate(earlier)]
    heapq.heapify(returned)
    newest: Operation | None = None
    for op in sorted(later, key=lambda item: item.invoked):
        while returned and returned[0][0] < op.invoked:
            other = heapq.heappop(returned)[2]
            newest = (
                other
                if newest is None or (other.revision or 0) > (newest.revision or 0)
                else newest
            )
        if newest is not None and newest is not op:
            gap = (op.revision or 0) - (newest.revision or 0)
            if gap < 0 or (strictly and gap == 0):
                yield newest, op


def values(operations: Sequence[Operation]) -> Iterator[str]:
    """Report a revision with two different values, and reads that return a rejected value."""
    first_by_revision: dict[tuple[str, int], Operation] = {}
    rejected_writes = {
        op.value: op for op in operations if op.kind == WRITE and op.outcome == FAILED and op.value
    }
    for op in (*acknowledged(operations), *acknowledged(operations, READ)):
        other = first_by_revision.setdefault((op.key, op.revision or 0), op)
        if other.value != op.value:
            yield (
                f"one revision has two values: {other.title} {other.value!r}, {op.title}"
                f" {op.value!r}"
            )
        if op.kind == READ and op.value in rejected_writes:
            yield f"the {op.title} found the value of a write that was refused: {op.value!r}"


def lost(
    operations: Sequence[Operation], members: Iterable[MemberHistory], seen: set[Event]
) -> Iterator[str]:
    """Report an acknowledged operation whose revision is missing on a member.

    If the revision has been compacted, report it only if no member's watch ever delivered the
    event.
    """
    watched = {(event.key, event.revision) for event in seen}
    for member in members:
        stored = {(event.key, event.revision) for event in member.events}
        for op in (*acknowledged(operations), *acknowledged(operations, READ)):
            key_revision = (op.key, op.revision or 0)
            if key_revision not in (stored if key_revision[1] > member.floor else watched):
                prefix = (
                    "LOST: the acknowledged"
                    if op.kind == WRITE
                    else "what was read is not there: the"
                )
                yield (
                    f"{prefix} {op.title} is not in the history of {member.name}"
                    f" ({member.floor}–{member.end}]"
                )


def lineage(operations: Sequence[Operation], members: Iterable[MemberHistory]) -> Iterator[str]:
    """Report a write that replaced another revision than it named, and gaps in a key's versions."""
    expected = {
        (op.key, op.revision): op for op in acknowledged(operations) if op.expected is not None
    }
    for member in members:
        for earlier, later in _changes(member):
            write = expected.get((later.key, later.revision))
            if write and write.expected != earlier.revision:
                yield (
                    f"{member.name}: the {write.title} replaced the revision {earlier.revision},"
                    f" not {write.expected}"
                )
            if later.version != earlier.version + 1:
                yield (
                    f"{member.name}: {later.key} has a gap between the versions {earlier.version}"
                    f" and {later.version}"
                )


def _changes(member: MemberHistory) -> Iterator[tuple[Event, Event]]:
    by_key: defaultdict[str, list[Event]] = defaultdict(list)
    for event in sorted(member.events):
        by_key[event.key].append(event)
    for events in by_key.values():
        yield from pairwise(events)


def disagreement(members: Sequence[MemberHistory]) -> Iterator[str]:
    """Report members that hold different events where their histories overlap."""
    if not members:
        return
    first, *others = members
    for other in others:
        floor, end = max(first.floor, other.floor), min(first.end, other.end)
        ours, theirs = (
            {event for event in member.events if floor < event.revision <= end}
            for member in (first, other)
        )
        for event in sorted(ours ^ theirs):
            has, lacks = (first, other) if event in ours else (other, first)
            yield f"SPLIT: {event} is in the history of {has.name}, not in that of {lacks.name}"


def forgotten(members: Iterable[MemberHistory], seen: Iterable[tuple[str, Event]]) -> Iterator[str]:
    """Report events that a watch delivered during the run but that a member lacks at the end."""
    watched = sorted({(event, name) for name, event in seen})
    for member in members:
        stored = set(member.events)
        for event, name in watched:
            if event.revision > member.floor and event not in stored:
                yield (
                    f"LOST: {event} was shown by {name} and is not in the history of {member.name}"
                )


def longest_pause(operations: Iterable[Operation]) -> float:
    """Return the longest time in seconds between two acknowledged writes of any clients."""
    timestamps = sorted(op.returned for op in acknowledged(operations))
    return max((later - earlier for earlier, later in pairwise(timestamps)), default=0.0)


def counts(operations: Iterable[Operation]) -> dict[str, int]:
    """Return the number of operations of each kind and outcome."""
    totals: defaultdict[str, int] = defaultdict(int)
    for op in operations:
        totals[f"{op.kind} {op.outcome}"] += 1
    return dict(sorted(totals.items()))


def operation(item: Mapping[str, Any]) -> Operation:
    """Convert a line of a writer's log."""
    return Operation(**item)


def event(item: Mapping[str, Any]) -> Event:
    """Convert an event of etcd's gateway, which sends numbers as strings."""
    return Event(int(item["revision"]), str(item["key"]), int(item["version"]))


def _some(lines: Iterator[str]) -> list[str]:
    first_lines = list(islice(lines, MOST))
    omitted = sum(1 for _ in lines)
    return [*first_lines, f"… and {omitted} more of that kind"] if omitted else first_lines
