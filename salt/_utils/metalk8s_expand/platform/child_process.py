"""Call a function in a child process, and guard against forking at the wrong time.

Forking is unsafe while another thread is running: the child inherits the mutexes that the thread
holds, but not the thread that would release them.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from multiprocessing.connection import Connection, Pipe
from typing import Generic, NoReturn, TypeVar

from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.errors import INTERNAL_HINT, ExpandError
from metalk8s_expand.platform.salt_calls.dispatch import fork_salt_process

log = logging.getLogger(__name__)

Result = TypeVar("Result")


PARENT_POLL_INTERVAL_S = 0.5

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


class ChildCall(Generic[Result]):
    """A function call that runs in a forked process, which starts when this object is created.

    The function must not use connections that the parent process has opened. Its return value is
    sent back through a pipe, so it must be picklable. Set ``calls_salt`` if it uses
    ``salt_calls``, so that those calls cannot block the parent's on Salt 3002.
    """

    def __init__(self, function: Callable[[], Result], calls_salt: bool = False) -> None:
        ensure_can_fork()
        self._receiver, sender = Pipe(duplex=False)
        parent_pid = os.getpid()
        self._pid: int | None = os.fork()
        if self._pid == 0:
            _run_child(function, sender, parent_pid, calls_salt)
        sender.close()
        log.debug("started child process %s", self._pid)

    def is_done(self, wait_s: float = 0) -> bool:
        """Return whether the child has finished or died, so that ``result`` will not block."""
        return self._receiver.poll(wait_s)

    def result(self) -> Result:
        """Wait for the function to return, or re-raise its ExpandError. Call this only once."""
        outcome: Result | ExpandError
        try:
            outcome, recorded = self._receiver.recv()
            tracebacks.extend(recorded)
        except EOFError:
            hint = "check whether the master ran out of memory, then run the same command again"
            outcome = ExpandError(
                "a child process was killed before it had finished",
                code="child-process-killed",
                hint=hint,
            )
        self.cancel()
        if isinstance(outcome, ExpandError):
            raise outcome
        return outcome

    def cancel(self) -> None:
        pid = self._pid
        self._pid = None
        if pid is not None:
            with suppress(ProcessLookupError, ChildProcessError):
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            self._receiver.close()


def _run_child(
    function: Callable[[], object], sender: Connection, parent_pid: int, calls_salt: bool
) -> NoReturn:
    try:
        # Ctrl-C reaches the whole process group, and the parent decides what it means.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        threading.Thread(target=_exit_with_parent, args=(parent_pid,), daemon=True).start()
        try:
            if calls_salt:
                fork_salt_process()
            outcome = function()
        except ExpandError as error:
            outcome = error
        except Exception as error:
            outcome = ExpandError(tracebacks.record(error), hint=INTERNAL_HINT)
        sender.send((outcome, tracebacks.take()))
    finally:
        # Exit without unwinding the stack. The child must not run the cleanup code that it
        # inherited, which would, for example, release a lock that the parent still needs.
        os._exit(0)


def _exit_with_parent(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(PARENT_POLL_INTERVAL_S)
    os._exit(1)
