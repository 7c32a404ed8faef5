"""Rules of the Lease: who holds it, and when one of several candidates may take it over.

The rules never compare the clocks of two hosts. A candidate takes the Lease over if, by its own
monotonic clock, it has seen no renewal for the holder's lease duration. The times in the Lease do
not matter. If the holder was a process on the candidate's own host and has ended, the candidate
takes the Lease over at once. A holder measures its time from before it sent its last renewal, and
stops a tenth of the duration before a candidate may take over.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import LEASE_NAME, LEASE_NAMESPACE
from metalk8s_expand.errors import LockedError
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]

DURATION_S = 60

# The margin covers a change that is already in progress and clocks of slightly different speed.
SAFE_SHARE = 0.9
# A call that blocks the run between two renewals may then take half of the duration and more.
RENEWALS = 5

PREFIX = "metalk8s-expand.scality.com/"
STOP = f"{PREFIX}stop"
PROCESS = f"{PREFIX}process"
# The annotations that describe the holder to people.
SHOWN = ("host", "user", "run", "doing")
UNKNOWN_HOST = "the holder's host"
# The first epoch of a Lease is the number of seconds since 2020, so that a Lease that is created
# again after its deletion has a higher epoch.
EPOCHS_BEGIN = 1577836800


class LockLostError(LockedError):
    """This run has lost the lock. Unlike a run that waits for the lock, it must not retry."""

    retry = False


@dataclass(frozen=True)
class LeaseHolder:
    """A holder of the Lease, or a candidate for it.

    ``identity`` is unique to this process. A holder without a ``run`` gets the next ID of a run.
    ``process`` lets other processes on the same host see that
    the holder has ended; it is empty where they cannot see that. The other fields are for people.
    """

    identity: str
    host: str
    user: str
    run: str
    doing: str
    process: str = ""

    def annotations(self) -> dict[str, str | None]:
        """Return the annotations of the Lease that describe the holder."""
        shown = {f"{PREFIX}{key}": getattr(self, key) for key in SHOWN}
        return {**shown, PROCESS: self.process or None}


@dataclass(frozen=True)
class Lease:
    """The fields of the Lease that the rules use; ``stored`` is the whole object.

    ``run`` is the ID of the holder's run, or of the last one without a holder. ``doing`` is the
    holder's command with its nodes, ``process`` lets other processes on its host see it, and
    ``stop`` says who requested that it stop, and when. An unknown text is empty.
    """

    holder: str
    epoch: int
    acquired: str
    renewed: str
    duration: float
    version: tuple[str, str]
    run: str
    doing: str
    user: str
    host: str
    process: str
    stop: str
    stored: Object = field(compare=False)

    @classmethod
    def from_stored(cls, stored: Object) -> Lease:
        """Return the fields of any Lease, even of one that an operator created by hand."""
        spec, metadata = stored.get("spec") or {}, stored.get("metadata") or {}
        annotations = metadata.get("annotations") or {}

        def described(key: str, default: str = "") -> str:
            return sanitize(annotations.get(f"{PREFIX}{key}") or default)

        return cls(
            holder=sanitize(spec.get("holderIdentity") or ""),
            epoch=int(spec.get("leaseTransitions") or 0),
            acquired=str(spec.get("acquireTime") or ""),
            renewed=str(spec.get("renewTime") or ""),
            duration=float(spec.get("leaseDurationSeconds") or DURATION_S),
            version=(str(metadata.get("uid") or ""), str(metadata.get("resourceVersion") or "")),
            run=described("run"),
            doing=described("doing"),
            user=described("user"),
            host=described("host", UNKNOWN_HOST),
            process=described("process"),
            stop=described("stop"),
            stored=stored,
        )

    @property
    def title(self) -> str:
        """The description of the holder in messages."""
        doing, run, user = (value or "?" for value in (self.doing, self.run, self.user))
        host = "?" if self.host == UNKNOWN_HOST else self.host
        return (
            f"{doing} (run {run} of {user} on {host}, {self.holder}), since {self.acquired}, last"
            f" renewed {self.renewed}"
        )


def parse_lease(stored: Object | None) -> Lease | None:
    """Return the fields of the stored Lease, or None if there is no Lease."""
    return None if stored is None else Lease.from_stored(stored)


@dataclass(frozen=True)
class RenewalWatch:
    """The state of the Lease that a candidate saw last, and since when by its own clock."""

    seen: tuple[object, ...] = ()
    since: float = 0.0

    def saw(self, lease: Lease, moment: float) -> RenewalWatch:
        """Return the watch after the API server answered at ``moment``.

        Any write counts as a renewal, because the holder's clock may jump back and repeat a time.
        """
        mark = (lease.version, lease.holder, lease.epoch, lease.renewed)
        return self if mark == self.seen else RenewalWatch(mark, moment)

    def may_take(self, lease: Lease, identity: str, moment: float) -> bool:
        """Return whether the candidate may take the Lease that it saw last.

        It may if the Lease has no holder, if the candidate holds it, or if it has expired.
        """
        return lease.holder in ("", identity) or moment - self.since > lease.duration


def has_expired(confirmed: float, duration: float, moment: float) -> bool:
    """Return whether a holder must stop that sent its last successful renewal at ``confirmed``."""
    return moment - confirmed >= SAFE_SHARE * duration


def build_acquired(
    lease: Lease | None, claim: LeaseHolder, stamp: str, now: float, duration: int
) -> dict[str, Any]:
    """Return the Lease to write in order to acquire it.

    ``now`` is in seconds of the wall clock; ``stamp`` is the same time in the API's format.
    """
    if lease is not None and lease.holder == claim.identity:
        # The claim was already written: the reply to the earlier request was lost.
        return build_renewed(lease, stamp)
    spec = {
        "holderIdentity": claim.identity,
        "leaseDurationSeconds": duration,
        "acquireTime": stamp,
        "renewTime": stamp,
        "leaseTransitions": lease.epoch + 1 if lease else max(1, int(now) - EPOCHS_BEGIN),
    }
    new = {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": LEASE_NAME, "namespace": LEASE_NAMESPACE},
    }
    return _changed(lease.stored if lease else new, spec, {**claim.annotations(), STOP: None})


def build_renewed(lease: Lease, stamp: str) -> dict[str, Any]:
    """Return the Lease to write in order to renew it."""
    return _changed(lease.stored, {"renewTime": stamp}, {})


def build_released(lease: Lease, stamp: str) -> dict[str, Any]:
    """Return the Lease to write in order to release it.

    Any candidate may acquire it at once. Its epoch stays, so that the next epoch is higher.
    """
    spec = {"holderIdentity": None, "renewTime": stamp}
    # The ID of the last run stays: the next one is greater.
    ours = [f"{PREFIX}{key}" for key in SHOWN if key != "run"]
    return _changed(lease.stored, spec, dict.fromkeys([*ours, STOP, PROCESS]))


def build_stop_request(lease: Lease, who: str) -> dict[str, Any]:
    """Return the Lease with the request that its holder stop.

    The holder reads the request with its next renewal, before its next step.
    """
    return _changed(lease.stored, {}, {STOP: who})


def _changed(stored: Object, spec: Object, annotations: Object) -> dict[str, Any]:
    """Return the stored Lease with these differences.

    Its resourceVersion makes the write a compare-and-swap.
    """
    metadata = stored.get("metadata") or {}
    merged = {**(metadata.get("annotations") or {}), **annotations}
    kept = {key: value for key, value in merged.items() if value is not None}
    return {
        **stored,
        "metadata": {**metadata, "annotations": kept},
        "spec": {**(stored.get("spec") or {}), **spec},
    }
