"""Interrupt a call in Salt's process when the child process stops waiting for it."""

import fcntl
import os
import select
import signal
import threading
from contextlib import contextmanager
from typing import Any, Iterator

# Unlike SIGIO, this signal is harmless if it arrives after its handler has been removed.
HANGUP_SIGNAL = signal.SIGURG


class Cancelled(BaseException):
    """Nobody waits for the current call. Salt would catch a subclass of Exception."""


@contextmanager
def cancel_on_hangup(socket_fd: int) -> Iterator[None]:
    """Raise Cancelled in the block as soon as the other end of the socket is closed.

    This does nothing outside the main thread, which is the only one that signals can interrupt.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    is_running = True

    def cancel_if_closed(*_: Any) -> None:
        poller = select.poll()
        poller.register(socket_fd, select.POLLHUP)
        if is_running and poller.poll(0):
            raise Cancelled

    flags = fcntl.fcntl(socket_fd, fcntl.F_GETFL)
    previous_handler = signal.signal(HANGUP_SIGNAL, cancel_if_closed)
    try:
        fcntl.fcntl(socket_fd, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(socket_fd, fcntl.F_SETSIG, HANGUP_SIGNAL)
        fcntl.fcntl(socket_fd, fcntl.F_SETFL, flags | os.O_ASYNC)
        cancel_if_closed()
        yield
    finally:
        is_running = False
        fcntl.fcntl(socket_fd, fcntl.F_SETFL, flags)
        signal.signal(HANGUP_SIGNAL, previous_handler or signal.SIG_DFL)
