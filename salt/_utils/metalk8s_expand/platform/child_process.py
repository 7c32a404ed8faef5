"""Guard against forking at the wrong time.

Forking is unsafe while another thread is running: the child inherits the mutexes that the thread
holds, but not the thread that would release them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_fork_forbidden = ContextVar("is_fork_forbidden", default=False)


@contextmanager
def forbid_forks() -> Iterator[None]:
    """Make ``ensure_can_fork`` raise in this block, during which another thread is running."""
    token = _is_fork_forbidden.set(True)
    try:
        yield
    finally:
        _is_fork_forbidden.reset(token)


def ensure_can_fork() -> None:
    """Raise RuntimeError inside ``forbid_forks``. Call this before starting an orchestration.

    Publishing a job to minions does not fork, and running a program replaces the child at once.
    """
    if _is_fork_forbidden.get():
        raise RuntimeError("cannot fork a job while another thread is running")
