"""Replace files atomically: readers see the old or the new content, even after a crash."""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

PRIVATE_MODE = 0o600


def replace_file(
    path: Path,
    content: str | bytes,
    mode: int | None = PRIVATE_MODE,
    *,
    concurrent: bool = False,
    durable: bool = True,
) -> None:
    """Replace or create a file, and create its directory if needed.

    Pass ``concurrent`` if other processes may write the same file. Otherwise the temporary file
    has a fixed name, so that the next write cleans up after a crash. See ``open_replacement`` for
    the other arguments.
    """
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    name = secrets.token_hex(8) if concurrent else path.name
    with open_replacement(path, path.with_name(f".{name}.new"), mode, durable=durable) as stream:
        stream.write(content.encode() if isinstance(content, str) else content)


@contextmanager
def open_replacement(
    path: Path, temporary: Path, mode: int | None = PRIVATE_MODE, *, durable: bool = True
) -> Iterator[BinaryIO]:
    """Open ``temporary`` for writing, and rename it to ``path`` if the block succeeds.

    If ``mode`` is None, the umask decides. A file that is not ``durable`` is much faster to write,
    but a power failure may leave it empty.
    """
    initial_mode = 0o666 if mode is None else PRIVATE_MODE
    try:
        temporary.unlink(missing_ok=True)
        descriptor = os.open(
            temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, initial_mode
        )
        with os.fdopen(descriptor, "wb") as stream:
            # Some network file systems reject chmod, so it is called only when needed.
            if mode is not None and mode != initial_mode:
                os.fchmod(descriptor, mode)
            yield stream
            if durable:
                stream.flush()
                os.fsync(descriptor)
        os.replace(temporary, path)
    except BaseException:
        # A partial file could use up the last free space.
        with suppress(OSError):
            temporary.unlink()
        raise
    if durable:
        _sync_directory(path.parent)


def _sync_directory(directory: Path) -> None:
    """Flush a directory's entries to disk, so that a rename survives a crash."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as exc:
        # Some network file systems do not support fsync on a directory.
        if exc.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)
