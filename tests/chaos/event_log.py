"""Record the timestamped output of every source in a run, so that triggers can wait for a line."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.chaos.trigger import CLOCK, Trigger


@dataclass(frozen=True)
class Line:
    """One line of output. ``moment`` is its arrival time on the monotonic clock."""

    moment: float
    source: str
    text: str


class Board:
    """A thread-safe log of the lines of all sources, in order of arrival."""

    def __init__(self, log: Path | None = None) -> None:
        self.lines: list[Line] = []
        self._changed = threading.Condition()
        self._log = log
        self._start = time.monotonic()

    def add(self, source: str, text: str) -> None:
        with self._changed:
            line = Line(time.monotonic(), source, text)
            self.lines.append(line)
            if self._log:
                with self._log.open("a", encoding="utf-8") as file:
                    file.write(f"{line.moment - self._start:9.3f} {source:<7} {text}\n")
            self._changed.notify_all()

    def wait(
        self,
        trigger: Trigger,
        since: float,
        timeout: float,
        ended: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Wait for a line, logged at ``since`` or later, that fires the trigger.

        Return whether it fired. Give up after ``timeout`` seconds, or when ``ended`` returns true.
        A clock trigger always fires: if the run finishes first, it fires then.
        """
        if trigger.source == CLOCK:
            _sleep_until(since + trigger.delay, ended)
            return True
        line = self._find(trigger, since, time.monotonic() + timeout, ended)
        if line is None:
            return False
        _sleep_until(line.moment + trigger.delay, lambda: False)
        return True

    def _find(
        self, trigger: Trigger, since: float, deadline: float, ended: Callable[[], bool]
    ) -> Line | None:
        next_index = 0
        while True:
            # Check for the end before reading the lines, and without the lock: the last lines may
            # still be arriving.
            is_over = ended() or time.monotonic() > deadline
            with self._changed:
                for line in self.lines[next_index:]:
                    if line.moment >= since and trigger.matches(line.source, line.text):
                        return line
                if is_over:
                    return None
                next_index = len(self.lines)
                self._changed.wait(0.2)


def _sleep_until(moment: float, ended: Callable[[], bool]) -> None:
    while (remaining_s := moment - time.monotonic()) > 0 and not ended():
        time.sleep(min(remaining_s, 0.1))
