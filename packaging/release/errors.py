"""The exception that stops a release."""

from __future__ import annotations


class ReleaseError(Exception):
    """The release cannot be built. Each problem is a message that includes its fix."""

    def __init__(self, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems
