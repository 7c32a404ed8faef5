"""Keep log messages off the terminal of ``salt-run``, and outlive the reader of the output."""

import errno
import io
import logging
import os
import stat
import sys
from contextlib import contextmanager
from typing import Any, Container, Iterator, Mapping, Optional, TextIO

from metalk8s_expand.platform.salt.in_process.dispatch import bind, runs_in_salt

# What is logged at or above the info level, MetalK8s's default, in the normal course of our
# commands. Requests are retried whenever a run restarts the API proxy. A request that still fails
# is reported as an error.
ROUTINE_MESSAGES = (
    # Salt also raises this, and the caller decides whether it matters.
    ("salt.client", "Message timed out"),
    ("salt.client.mixins", "Runner completed: %s"),
    ("salt.crypt", "Rotating AES key"),
    ("salt.crypt", "AES key rotation already requested"),
    ("urllib3.connectionpool", "Retrying (%r) after connection broken by '%r': %s"),
)


def is_salt_run(opts: Mapping[str, Any]) -> bool:
    """Return whether Salt's process is the ``salt-run`` command, rather than a daemon or a job."""
    return opts.get("__cli") == "salt-run"


def logs_to_terminal(handler: logging.Handler, *extra_streams: TextIO) -> bool:
    streams = (sys.stderr, sys.stdout, *extra_streams)
    return isinstance(handler, logging.StreamHandler) and handler.stream in streams


@contextmanager
def hide_logs_from_terminal(opts: Mapping[str, Any]) -> Iterator[None]:
    """Send this process's log messages only to the log file while the ``with`` block runs.

    Use it to log something that ``salt-run`` will also print as the result. It has no effect in a
    master or minion process, which has no terminal.
    """
    handlers = logging.getLogger().handlers if is_salt_run(opts) else ()
    terminal_handlers = [handler for handler in handlers if logs_to_terminal(handler)]
    for handler in terminal_handlers:
        handler.addFilter(_reject_all)
    try:
        yield
    finally:
        for handler in terminal_handlers:
            handler.removeFilter(_reject_all)


@runs_in_salt
def hide_routine_logs() -> None:
    """Keep routine messages off the terminal, unless it shows debug messages.

    This lasts until the process exits, because Salt logs one of them after the runner has returned.
    """
    for handler in logging.getLogger().handlers:
        if logs_to_terminal(handler) and handler.level > logging.DEBUG:
            # Adding the same filter twice has no effect.
            handler.addFilter(_reject_routine)


def _reject_routine(record: logging.LogRecord) -> bool:
    return (record.name, str(record.msg)) not in ROUTINE_MESSAGES


def _reject_all(record: logging.LogRecord) -> bool:
    return False


def discard_unread_output() -> None:
    """From now on, discard what cannot be written to a closed terminal or pipe.

    Catching the error of our own writes is not enough. The text stays in the stream's buffer, and
    the error returns when Salt flushes it to fork a job, or to exit.
    """
    _protect_streams()
    # Salt's process has streams of its own if the library runs in a child process.
    bind(f"{__name__}._protect_streams")()


def _protect_streams() -> None:
    _ignore_write_errors(sys.__stderr__, errno.errorcode)
    # A result that cannot be saved to a file is still an error.
    _ignore_write_errors(sys.__stdout__, (errno.EPIPE, errno.ECONNRESET, errno.EIO), files=False)


def _ignore_write_errors(stream: Any, codes: Container[Optional[int]], files: bool = True) -> None:
    # The stream is changed in place, because Salt's log handlers already refer to it.
    buffer = getattr(stream, "buffer", None)
    raw = getattr(buffer, "raw", buffer)
    if not isinstance(raw, io.FileIO) or raw.closed:
        return
    if not files and stat.S_ISREG(os.fstat(raw.fileno()).st_mode):
        return

    def write(data: bytes) -> Optional[int]:
        try:
            return io.FileIO.write(raw, data)
        except OSError as error:
            if error.errno not in codes:
                raise
            return len(data)

    vars(raw)["write"] = write
