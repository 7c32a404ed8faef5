"""Access to the bootstrap host: its files, its commands and its clock."""

import contextlib
import hashlib
import os
import shutil
import stat
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Iterable, List, NamedTuple, Optional, Sequence, Tuple

from .output import decode_printable

# The suffix of a file that is still being written. It is not ".conf", so Salt ignores the file.
TEMPORARY_SUFFIX = ".unfinished"
# How long to wait for the remaining output of a command that was killed.
KILLED_OUTPUT_TIMEOUT_S = 30
# What a shell returns for a command that it cannot start.
COMMAND_NOT_FOUND = 127
# How many files are flushed at once. A file system commits concurrent flushes together.
FLUSH_THREADS = 32


class CommandResult(NamedTuple):
    """The outcome of a command. Control characters in its output are escaped."""

    exit_code: int
    stdout: str
    stderr: str


class Host:
    """Access to the files, commands and clock of the machine that the installer runs on.

    File paths are absolute, and are prefixed with ``root`` if one is given, as in a chroot.
    """

    def __init__(self, root: str = "") -> None:
        self._root = root.rstrip("/")

    def resolve(self, path: str) -> str:
        """Return a path prefixed with the root directory, for use with ``os`` functions."""
        return self._root + path

    def read_bytes(self, path: str) -> Optional[bytes]:
        """Return the content of a file, or None if it does not exist."""
        try:
            with open(self.resolve(path), "rb") as file:
                return file.read()
        except (FileNotFoundError, NotADirectoryError):
            return None

    def read_text(self, path: str) -> Optional[str]:
        """Return the text of a file, or None if it does not exist.

        Invalid UTF-8 is replaced, so the result must not be written back.
        """
        data = self.read_bytes(path)
        return None if data is None else data.decode("utf-8", "replace")

    def has_file(self, path: str) -> bool:
        """Return whether a file exists. An unreadable one raises OSError."""
        return self.read_bytes(path) is not None

    def is_executable(self, path: str) -> bool:
        """Return whether the mode of an existing file lets its owner execute it."""
        return bool(os.stat(self.resolve(path)).st_mode & stat.S_IXUSR)

    def hash_file(self, path: str) -> Optional[str]:
        """Return the SHA-256 digest of a file, or None if it does not exist."""
        data = self.read_bytes(path)
        return None if data is None else hashlib.sha256(data).hexdigest()

    def list_directory(self, path: str) -> List[str]:
        """Return the sorted entries of a directory, or an empty list if it does not exist."""
        try:
            return sorted(os.listdir(self.resolve(path)))
        except (FileNotFoundError, NotADirectoryError):
            return []

    def read_pid_namespace(self, pid: str) -> Optional[str]:
        """Return the PID namespace of a process, or None if it cannot be read."""
        try:
            return os.readlink(self.resolve(f"/proc/{pid}/ns/pid"))
        except OSError:
            return None

    def write_file(self, path: str, data: bytes, mode: int = 0o644) -> None:
        """Write a file atomically: readers see the old or the new content, even after a crash."""
        target = self.resolve(path)
        os.makedirs(os.path.dirname(target), mode=0o700, exist_ok=True)
        temporary = _get_temporary_path(target)
        with open(temporary, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        os.chmod(temporary, mode)
        os.rename(temporary, target)
        _fsync_parent(target)

    def write_directory(self, path: str, files: Iterable[Tuple[str, bytes, int]]) -> None:
        """Fill a new directory with files, each given as (relative path, content, mode).

        This is much faster than ``write_file`` for many files, but not atomic: rename the
        directory afterward. Everything is on disk when this returns.
        """
        written = []
        for name, data, mode in files:
            target = self.resolve(f"{path}/{name}")
            os.makedirs(os.path.dirname(target), mode=0o700, exist_ok=True)
            with open(target, "wb") as file:
                file.write(data)
            os.chmod(target, mode)
            written.append(target)
        _fsync_all(written + [directory for directory, _, _ in os.walk(self.resolve(path))])

    def move(self, source: str, target: str) -> None:
        """Rename a file or directory within one file system."""
        os.makedirs(os.path.dirname(self.resolve(target)), mode=0o700, exist_ok=True)
        os.rename(self.resolve(source), self.resolve(target))
        _fsync_parent(self.resolve(source))
        _fsync_parent(self.resolve(target))

    def remove_file(self, path: str) -> None:
        """Remove a file if it exists, and any temporary copy that a killed run left behind."""
        self.remove_files([path])

    def remove_files(self, paths: Sequence[str]) -> None:
        """Remove files like ``remove_file``, but flush each of their directories only once."""
        directories = set()
        for path in paths:
            target = self.resolve(path)
            for candidate in (_get_temporary_path(target), target):
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                    os.unlink(candidate)
                    directories.add(os.path.dirname(candidate))
        _fsync_all(directories)

    def remove_recursively(self, path: str) -> None:
        """Remove a directory and its contents, ignoring errors."""
        shutil.rmtree(self.resolve(path), ignore_errors=True)

    def remove_directory_if_empty(self, path: str) -> None:
        """Remove a directory if it exists and is empty."""
        with contextlib.suppress(OSError):
            os.rmdir(self.resolve(path))

    def run(self, argv: Sequence[str], timeout_s: int) -> CommandResult:
        """Run a command with empty input. Failures and timeouts are returned, not raised."""
        try:
            process = subprocess.Popen(
                list(argv),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
        except OSError as error:
            return CommandResult(COMMAND_NOT_FOUND, "", f"{argv[0]}: {error}")
        try:
            stdout, stderr = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            stdout = stderr = b""
            # A child of the command may still hold the pipes open.
            with contextlib.suppress(subprocess.TimeoutExpired):
                stdout, stderr = process.communicate(timeout=KILLED_OUTPUT_TIMEOUT_S)
            stderr += b" (timed out after %d s)" % timeout_s
        return CommandResult(
            process.returncode, decode_printable(stdout), decode_printable(stderr).strip()
        )

    def read_machine(self) -> str:
        """Return the type of the processor, as ``uname -m`` prints it."""
        return os.uname().machine

    def read_clock(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        """Wait for the given time."""
        time.sleep(seconds)


def _get_temporary_path(path: str) -> str:
    directory, name = os.path.split(path)
    return f"{directory}/.{name}{TEMPORARY_SUFFIX}"


def _fsync_parent(path: str) -> None:
    """Flush the directory that contains a path, so that a rename or removal survives a crash."""
    _fsync(os.path.dirname(path))


def _fsync_all(paths: Iterable[str]) -> None:
    with ThreadPoolExecutor(FLUSH_THREADS) as pool:
        # Reading the results raises the first error.
        list(pool.map(_fsync, paths))


def _fsync(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
