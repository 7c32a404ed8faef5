"""Clocks for tests that must not wait in real time."""

from __future__ import annotations

from metalk8s_expand.platform.clock import Clock


class FakeClock(Clock):
    """A clock that only ``sleep`` advances, so that a timeout costs no time."""

    def __init__(self) -> None:
        self.time = 1000.0

    def now(self) -> float:
        return self.time

    def monotonic(self) -> float:
        return self.time

    def sleep(self, seconds: float) -> None:
        assert seconds > 0, "a wait must not spin"
        self.time += seconds


class OffsetClock(FakeClock):
    """The clock of another host, with a different boot time and date."""

    def __init__(self, source: FakeClock, offset: float, date: float) -> None:
        self.source = source
        self.offset = offset
        self.date = date

    def now(self) -> float:
        return self.date

    def monotonic(self) -> float:
        return self.source.time + self.offset

    def sleep(self, seconds: float) -> None:
        self.source.sleep(seconds)
