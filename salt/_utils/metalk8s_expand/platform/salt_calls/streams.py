"""Keep a command running after the reader of its output has gone."""

import errno
import io
import os
import stat
import sys
from typing import Any, Container, Optional

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt


def discard_unread_output() -> None:
    """From now on, discard what cannot be written to a closed terminal or pipe.

    Catching the error of our own writes is not enough. The text stays in the stream's buffer, and
    the error returns when Salt flushes it to fork a job, or to exit.
    """
    _protect_streams()
    _protect_streams_of_salt()


@runs_in_salt
def _protect_streams_of_salt() -> None:
    _protect_streams()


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
