"""An in-memory replacement for ``Keys``."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.salt.keys import ACCEPTED, HELD, PENDING
from tests.fakes.clock import FakeClock


@dataclass
class FakeKeys:
    """The directory and PEM of each minion's key. Keys are invisible before ``arrives_at``."""

    known: dict[str, tuple[str, str]] = field(default_factory=dict)
    clock: Clock = field(default_factory=FakeClock)
    arrives_at: float = 0.0
    accepted: list[str] = field(default_factory=list)
    added: list[str] = field(default_factory=list)
    denied: dict[str, str] = field(default_factory=dict)

    def is_accepted(self, minion: str) -> bool:
        return (self.public_key(minion) or [None])[0] == ACCEPTED

    def is_verified(self, minion: str) -> bool:
        return (self.public_key(minion) or [None])[0] in (ACCEPTED, HELD)

    def hold(self, minions: Iterable[str]) -> None:
        for minion in minions:
            self.move(minion, HELD)

    def delete_requests(self, minions: Iterable[str]) -> None:
        for minion in minions:
            self.denied.pop(minion, None)

    def drop_held(self, minion: str) -> None:
        if self.known.get(minion, [None])[0] == HELD:
            del self.known[minion]

    def read_unaccepted(self, minion: str) -> list[str]:
        directory, key = self.public_key(minion) or (ACCEPTED, "")
        return list(
            filter(None, [directory not in (ACCEPTED, HELD) and key, self.denied.get(minion)])
        )

    def list_denied(self) -> set[str]:
        return set(self.denied)

    def locate_denied(self, minion: str) -> str:
        return f"/etc/salt/pki/master/minions_denied/{minion}"

    def public_key(self, minion: str) -> tuple[str, str] | None:
        return self.known.get(minion) if self.clock.monotonic() >= self.arrives_at else None

    def public_keys(self, minions: Iterable[str]) -> dict[str, str]:
        return {name: key[1] for name in minions if (key := self.public_key(name))}

    def accept(self, minion: str) -> bool:
        directory, key = self.known[minion]
        assert directory in (PENDING, HELD)
        self.accepted.append(minion)
        self.known[minion] = (ACCEPTED, key)
        return True

    def add(self, minion: str, public_key: str) -> None:
        assert minion not in self.known
        self.added.append(minion)
        self.known[minion] = (ACCEPTED, public_key)

    def delete(self, minion: str) -> bool:
        self.denied.pop(minion, None)
        return self.known.pop(minion, None) is not None

    def move(self, minion: str, directory: str) -> None:
        """Move the key of a minion to another directory."""
        self.known[minion] = (directory, self.known[minion][1])
