"""The progress of a run in memory."""

from __future__ import annotations

from typing import Any


class FakeProgress:
    """Records progress messages and step events instead of printing them."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, str, str]] = []
        self.details: list[tuple[str, str, str]] = []
        self.events: list[tuple[Any, ...]] = []

    def __call__(
        self, node: str, step: str, message: str, *, is_step_boundary: bool = False
    ) -> None:
        self.lines.append((node, step, message))

    def set_detail(self, node: str, step: str, detail: str) -> None:
        self.details.append((node, step, detail))

    def report_wait(self, node: str, step: str, reason: str, waited_s: float) -> None:
        self.lines.append((node, step, f"{reason} ({waited_s:.0f} s so far)"))

    def log_job(self, node: str, step: str, job: str) -> None:
        """The step's event has the job ID too."""

    def step(
        self,
        node: str,
        step: str,
        state: str,
        elapsed: float = 0,
        job: Any = None,
        error: Any = None,
    ) -> None:
        assert elapsed >= 0
        self.events.append((node, step, state, job, error and type(error).__name__))
