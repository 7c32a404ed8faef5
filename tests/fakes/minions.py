"""An in-memory replacement for ``Minions``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.cluster.certificates import collection
from metalk8s_expand.cluster.hosts.minion_key import ACCEPTED, PENDING
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt.minions import PING
from metalk8s_expand.platform.sanitize import sanitize_json
from tests.fakes.keys import FakeKeys


@dataclass
class FakeMinions:
    """Minions with canned return values."""

    # The return value of each minion, for any function.
    answers: dict[str, Any] = field(default_factory=dict)
    # Computes the return value of the minions that are not in ``answers``.
    every: Callable[[str], Any] | None = None
    # After this many jobs, every further job raises ``error``.
    limit: float = float("inf")
    error: Exception = field(default_factory=lambda: UnreachableError("no master"))
    # The targets, function and arguments of each job so far.
    asked: list[tuple[list[str], str, list[Any]]] = field(default_factory=list)
    keys: FakeKeys = field(default_factory=FakeKeys)
    # The time from which a minion with an accepted key responds to pings.
    pings_at: float = 0.0
    # How long it then takes for each.
    ping_delay_s: float = 0.0
    _ping_returns: dict[str, tuple[float, str]] = field(default_factory=dict)
    # For this many pings, the master moves the minion's key back to pending.
    flips: int = 0
    # Every minion counts as accepted, except for these.
    without_key: set[str] = field(default_factory=set)
    # The minions that ``accepted`` lists when it is called without names.
    others: list[str] = field(default_factory=list)
    # Takes the place of ``every`` when the minions are asked for their certificates.
    certificates: Callable[[str], Any] | None = None

    def accepted(self, names: Iterable[str] | None = None) -> set[str]:
        return set(self.others if names is None else names) - self.without_key

    def grains(self, names: Iterable[str]) -> list[tuple[str, dict[str, Any]]]:
        return []

    def prefetch(self, minions: Iterable[str], function: str) -> None:
        """Jobs take no time."""

    def run_job(
        self,
        minions: Iterable[str],
        function: str,
        arguments: Sequence[Any],
        limit_s: float = 60.0,
        waits_if_silent: bool = False,
        parse: Callable[[object], object] = lambda result: result,
    ) -> dict[str, Any]:
        names = list(minions)
        self.asked.append((names, function, list(arguments)))
        if len(self.asked) > self.limit:
            raise self.error
        every = self.every
        if function == collection.FUNCTION and self.certificates:
            every = self.certificates
        returns = {name: every(name) for name in names} if every else {}
        returns |= {name: self.answers[name] for name in names if name in self.answers}
        # Like the real client, escape newlines and other control characters.
        return dict(sanitize_json({name: parse(value) for name, value in returns.items()}))

    def collect_all_returns(
        self, minions: Sequence[str], function: str, timeout_s: float
    ) -> dict[str, list[Any]]:
        return {name: [value] for name, value in self.run_job(minions, function, []).items()}

    def send_job(
        self, minions: Sequence[str], function: str, arguments: Sequence[Any], timeout_s: float
    ) -> tuple[str, dict[str, Any]]:
        if function != PING:
            return "", self.run_job(minions, function, arguments)
        [minion] = minions
        self.asked.append(([minion], function, []))
        job_id = str(len(self.asked))
        if self.flips:
            self.flips -= 1
            self.keys.move(minion, PENDING)
            return job_id, {}
        directory, _ = self.keys.public_key(minion) or ("", "")
        now = self.keys.clock.monotonic()
        if directory == ACCEPTED and now >= self.pings_at:
            self._ping_returns[job_id] = (now + self.ping_delay_s, minion)
        if not self.read_returns(job_id):
            self.keys.clock.sleep(timeout_s)
        return job_id, self.read_returns(job_id)

    def read_returns(self, job_id: str) -> dict[str, Any]:
        arrival, minion = self._ping_returns.get(job_id, (float("inf"), ""))
        has_arrived = arrival <= self.keys.clock.monotonic()
        return {minion: self.answers.get(minion, True)} if has_arrived else {}


def certificate(days: float) -> Callable[[str], dict[str, Any]]:
    """Return a fake minion function that reports one certificate, expiring in ``days`` days."""
    entry = {
        "path": "/etc/kubernetes/pki/kubelet-client.crt", "serial": "1", "key": "fits",
        "not_after": "2027-01-01T00:00:00Z", "seconds_left": int(days * 86400),
    }  # fmt: skip
    return lambda name: {"kubelet-client": entry}


def live_minions() -> FakeMinions:
    """Return minions that all respond to a ping, and whose certificates are far from expiry."""
    return FakeMinions(every=lambda name: True, certificates=certificate(300.0))
