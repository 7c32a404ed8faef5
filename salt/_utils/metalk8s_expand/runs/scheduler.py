"""Run several tasks at once, by taking turns between them in a single thread.

Threads are not an option, because Salt forks to start a job. A single order of events is also
easier to reason about.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from contextlib import ExitStack, closing
from typing import Generic, TypeVar

from metalk8s_expand.platform.clock import TURN_INTERVAL_S, Clock, Task

Result = TypeVar("Result")


class Scheduler(Generic[Result]):
    """Resumes each task once the pause that it has yielded is over.

    The caller decides when each task starts, calls ``advance`` in a loop, and finally ``close``.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # When each unfinished task is due, by the monotonic clock. None stands for ``NEXT_TURN``.
        self._due_times: dict[Task[Result], float | None] = {}
        # The return value of each finished task.
        self.results: dict[Task[Result], Result] = {}

    @property
    def running(self) -> set[Task[Result]]:
        """The tasks that have been started and have not finished."""
        return set(self._due_times)

    def start(self, task: Task[Result]) -> None:
        """Add a task, which gets its first turn from the next ``advance``."""
        self._due_times[task] = self._clock.monotonic()

    def advance(self) -> None:
        """Sleep until a task is due, then give each due task a turn, in the order they started.

        The sleep lasts at most ``TURN_INTERVAL_S``. An exception from a task propagates.
        """
        now = self._clock.monotonic()
        pauses = [due - now for due in self._due_times.values() if due is not None]
        pause = min([TURN_INTERVAL_S, *pauses])
        if pause > 0:
            self._clock.sleep(pause)
        for task, due in list(self._due_times.items()):
            if due is None or due <= self._clock.monotonic():
                self._resume(task)

    def close(self) -> None:
        """Cancel the unfinished tasks, which runs their ``finally`` blocks."""
        with ExitStack() as cleanup:
            for task in self._due_times:
                cleanup.callback(task.close)
            self._due_times.clear()

    def _resume(self, task: Task[Result]) -> None:
        # When turns are slow, some task is always due and the clock never gets to sleep.
        self._clock.tick()
        try:
            pause = next(task)
        except StopIteration as stop:
            del self._due_times[task]
            self.results[task] = stop.value
        else:
            self._due_times[task] = self._clock.monotonic() + pause if pause else None


def run_tasks(tasks: Mapping[str, Task[Result]], clock: Clock, limit: int) -> dict[str, Result]:
    """Run the tasks in order, at most ``limit`` at once, and return their results by name.

    If a task or the clock raises an exception, the other tasks are cancelled.
    """
    queued = deque(tasks.values())
    with closing(Scheduler[Result](clock)) as scheduler:
        while queued or scheduler.running:
            while queued and len(scheduler.running) < limit:
                scheduler.start(queued.popleft())
            scheduler.advance()
    return {name: scheduler.results[task] for name, task in tasks.items()}
