"""Parse and build the Lease that serves as the cluster-wide lock, and decide when it expires.

A candidate is a process that wants the lock. The rules never compare the clocks of two hosts, and
ignore the timestamps in the Lease. A candidate takes over once it has seen no renewal for one lease
duration, by its own monotonic clock. If the holder was a process on the candidate's host and has
exited, the candidate takes over at once.

The holder measures time from just before it sent its last renewal, and stops making changes a tenth
of the lease duration before any candidate could take over.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.platform.errors import LockedError
from metalk8s_expand.platform.kubernetes.objects import LEASE_NAME, LEASE_NAMESPACE
from metalk8s_expand.platform.sanitize import sanitize

# A Lease as the API server returns it. It is written back whole, including fields we do not know.
RawLease = Mapping[str, Any]

DURATION_S = 60
# The holder trusts a renewal for this fraction of the lease duration. The rest is a margin for a
# change that is already in progress, and for clocks that run at slightly different speeds.
SAFE_DURATION_FRACTION = 0.9
# At this rate, a call can block the run for more than half the duration without losing the Lease.
RENEWALS_PER_DURATION = 5

ANNOTATION_PREFIX = "metalk8s-expand.scality.com/"
HOST_ANNOTATION = f"{ANNOTATION_PREFIX}host"
USER_ANNOTATION = f"{ANNOTATION_PREFIX}user"
RUN_ANNOTATION = f"{ANNOTATION_PREFIX}run"
COMMAND_ANNOTATION = f"{ANNOTATION_PREFIX}doing"
PROCESS_ANNOTATION = f"{ANNOTATION_PREFIX}process"
STOP_ANNOTATION = f"{ANNOTATION_PREFIX}stop"

UNKNOWN_HOST = "the holder's host"
# 2020-01-01 UTC. The fencing token of a new Lease (``Lease.epoch``) starts at the number of seconds
# since then, so that it keeps increasing even if the Lease is deleted and created again.
EPOCH_ORIGIN = 1577836800


class LockLostError(LockedError):
    """This run has lost the lock. Unlike a run that is waiting for the lock, it must not retry."""

    code = "lock-lost"
    retry = False


@dataclass(frozen=True)
class LeaseHolder:
    """A process that holds the Lease or wants to acquire it."""

    # Unique to the process. It is stored as the Lease's holderIdentity.
    identity: str
    host: str
    user: str
    # The run ID. If it is empty, the next ID is assigned when the Lease is acquired.
    run: str
    command: str
    # Lets other processes on the same host detect that the holder has exited. May be empty.
    process: str = ""

    def annotations(self) -> dict[str, str | None]:
        return {
            HOST_ANNOTATION: self.host,
            USER_ANNOTATION: self.user,
            RUN_ANNOTATION: self.run,
            COMMAND_ANNOTATION: self.command,
            PROCESS_ANNOTATION: self.process or None,
        }


@dataclass(frozen=True)
class Lease:
    """The fields of the Lease that the lock uses. Missing strings are empty."""

    # The identity of the holder. Empty if the Lease is free.
    holder: str
    # The fencing token, which increases with every new holder. It is stored as leaseTransitions.
    epoch: int
    # These two times are by the holder's clock.
    acquired: str
    renewed: str
    duration: float
    # The object's uid and resourceVersion.
    version: tuple[str, str]
    # The ID of the holder's run or, if the Lease is free, of the last run.
    run: str
    command: str
    user: str
    host: str
    # See ``LeaseHolder.process``.
    process: str
    # Who asked the holder to stop.
    stop: str
    stored: RawLease = field(compare=False)

    @classmethod
    def from_stored(cls, stored: RawLease) -> Lease:
        """Parse a Lease. Every field is optional, because an operator may create one by hand."""
        spec = stored.get("spec") or {}
        metadata = stored.get("metadata") or {}
        annotations = metadata.get("annotations") or {}

        def get_annotation(key: str, default: str = "") -> str:
            return sanitize(annotations.get(key) or default)

        return cls(
            holder=sanitize(spec.get("holderIdentity") or ""),
            epoch=int(spec.get("leaseTransitions") or 0),
            acquired=str(spec.get("acquireTime") or ""),
            renewed=str(spec.get("renewTime") or ""),
            duration=float(spec.get("leaseDurationSeconds") or DURATION_S),
            version=(str(metadata.get("uid") or ""), str(metadata.get("resourceVersion") or "")),
            run=get_annotation(RUN_ANNOTATION),
            command=get_annotation(COMMAND_ANNOTATION),
            user=get_annotation(USER_ANNOTATION),
            host=get_annotation(HOST_ANNOTATION, UNKNOWN_HOST),
            process=get_annotation(PROCESS_ANNOTATION),
            stop=get_annotation(STOP_ANNOTATION),
            stored=stored,
        )

    @property
    def description(self) -> str:
        # A Lease that was made by hand has only the identity of its holder.
        holder = self.holder
        if self.command:
            holder = f"{self.command} (run {self.run or '?'} of {self.user or '?'} on {self.host})"
        since = re.sub(r"\.\d+", "", self.acquired) or "an unknown time"
        return f"{holder}, since {since}"


def parse_lease(stored: RawLease | None) -> Lease | None:
    return None if stored is None else Lease.from_stored(stored)


@dataclass(frozen=True)
class RenewalWatch:
    """Tracks how long this process has seen the Lease unchanged, to detect that it has expired."""

    fingerprint: tuple[object, ...] = ()
    # When that state was first observed, by the candidate's monotonic clock.
    since: float = 0.0

    def observe(self, lease: Lease, now: float) -> RenewalWatch:
        """Any write counts as a renewal, because the holder's clock may repeat a time."""
        fingerprint = (lease.version, lease.holder, lease.epoch, lease.renewed)
        return self if fingerprint == self.fingerprint else RenewalWatch(fingerprint, now)

    def can_take(self, lease: Lease, identity: str, now: float) -> bool:
        return lease.holder in ("", identity) or now - self.since > lease.duration


def has_expired(renewed_at: float, duration: float, now: float) -> bool:
    """``renewed_at`` is when the last successful renewal was sent, by the monotonic clock."""
    return now - renewed_at >= SAFE_DURATION_FRACTION * duration


def build_acquired(
    lease: Lease | None, claim: LeaseHolder, timestamp: str, now: float, duration: int
) -> dict[str, Any]:
    """``now`` is in seconds since 1970, and ``timestamp`` the same time in the API's format."""
    if lease is not None and lease.holder == claim.identity:
        # An earlier request succeeded, but its response was lost.
        return build_renewed(lease, timestamp)

    stored: RawLease
    if lease is None:
        epoch = max(1, int(now) - EPOCH_ORIGIN)
        stored = {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": LEASE_NAME, "namespace": LEASE_NAMESPACE},
        }
    else:
        epoch = lease.epoch + 1
        stored = lease.stored
    spec = {
        "holderIdentity": claim.identity,
        "leaseDurationSeconds": duration,
        "acquireTime": timestamp,
        "renewTime": timestamp,
        "leaseTransitions": epoch,
    }
    return _apply_changes(stored, spec, {**claim.annotations(), STOP_ANNOTATION: None})


def build_renewed(lease: Lease, timestamp: str) -> dict[str, Any]:
    return _apply_changes(lease.stored, {"renewTime": timestamp}, {})


def build_released(lease: Lease, timestamp: str) -> dict[str, Any]:
    """The fencing token and the run ID stay, so that the next holder can choose higher ones."""
    spec = {"holderIdentity": None, "renewTime": timestamp}
    removed = (
        HOST_ANNOTATION,
        USER_ANNOTATION,
        COMMAND_ANNOTATION,
        PROCESS_ANNOTATION,
        STOP_ANNOTATION,
    )
    return _apply_changes(lease.stored, spec, dict.fromkeys(removed))


def build_stop_request(lease: Lease, requested_by: str) -> dict[str, Any]:
    """The holder sees the request when it renews the Lease before its next step."""
    return _apply_changes(lease.stored, {}, {STOP_ANNOTATION: requested_by})


def _apply_changes(
    stored: RawLease, spec: Mapping[str, object], annotations: Mapping[str, str | None]
) -> dict[str, Any]:
    """None removes an annotation. The resourceVersion makes the write a compare-and-swap."""
    metadata = stored.get("metadata") or {}
    merged = {**(metadata.get("annotations") or {}), **annotations}
    remaining = {key: value for key, value in merged.items() if value is not None}
    return {
        **stored,
        "metadata": {**metadata, "annotations": remaining},
        "spec": {**(stored.get("spec") or {}), **spec},
    }
