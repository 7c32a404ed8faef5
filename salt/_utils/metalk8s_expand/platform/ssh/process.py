"""Run programs such as ``ssh`` with limits on time and output, for one host or many in parallel.

Each host has a thread, but processes are expensive, so each needs one of ``max_parallel`` slots. A
process that hangs moves to one of as many overflow slots, so that it does not delay healthy hosts.
"""

from __future__ import annotations

import errno
import logging
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from shutil import which
from tempfile import TemporaryDirectory, TemporaryFile
from threading import Event, Semaphore
from typing import IO, Protocol, TypeVar

from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.errors import ExpandError, UnreachableError

log = logging.getLogger(__name__)

# Far more than our scripts print, and far less than a misbehaving host can send before its timeout.
MAX_OUTPUT_BYTES = 4 << 20
# The kernel stops a flood between two of our checks at 1 GiB, in blocks of 512 bytes. The limit is
# generous because it applies to every file. ssh starts its helpers with $SHELL, which is nologin
# for a service account.
WRAPPER = f'ulimit -f {(1 << 30) // 512}; export SHELL=/bin/sh; exec "$@"'
TICK_S = 1.0
HANG_THRESHOLD_S = 3.0
# Threads beyond ``max_parallel``, for hosts whose work waits for something other than a process.
MAX_EXTRA_THREADS = 512


class Named(Protocol):
    @property
    def name(self) -> str: ...


Host = TypeVar("Host", bound=Named)
Result = TypeVar("Result")


@dataclass(frozen=True)
class ProcessResult:
    # None if the process was killed for exceeding its time or output limit.
    returncode: int | None
    stdout: str
    stderr: str
    elapsed: float
    flooded: bool = False


class _Slots:
    def __init__(self, count: int) -> None:
        self._regular = Semaphore(count)
        self._overflow = Semaphore(count)
        self.cancelled = Event()

    @contextmanager
    def hold(self) -> Iterator[Callable[[], None]]:
        """Wait for a slot. The yielded function moves to an overflow slot, if one is free."""
        held = self._regular

        def step_aside() -> None:
            nonlocal held
            if held is self._regular and self._overflow.acquire(blocking=False):
                held.release()
                held = self._overflow

        held.acquire()
        try:
            if self.cancelled.is_set():
                raise UnreachableError(
                    "skipped because the work on all hosts was cancelled", code="ssh-cancelled"
                )
            yield step_aside
        finally:
            held.release()


_current_slots: ContextVar[_Slots | None] = ContextVar("ssh_slots", default=None)


def run_on_all(
    targets: Iterable[Host], work: Callable[[Host], Result], max_parallel: int = 32
) -> dict[str, Result | UnreachableError]:
    """Call ``work`` for each host in parallel, and return the results or errors by name.

    An ExpandError other than UnreachableError cancels the work on all hosts, and is raised.
    """
    hosts = list(targets)
    slots = _Slots(max(1, max_parallel))
    log.debug("SSH: contacting %d hosts, %d at a time", len(hosts), max_parallel)

    def attempt(host: Host) -> Result | UnreachableError:
        _current_slots.set(slots)
        try:
            return work(host)
        except UnreachableError as error:
            return error
        except ExpandError:
            raise
        except Exception as error:
            # One host that prints something unforeseen must not end the work on the others.
            log.exception("host %s: unexpected %s", host.name, type(error).__name__)
            return UnreachableError(
                f"cannot process the host's output: {tracebacks.record(error)}",
                code="ssh-invalid-output",
                node=host.name,
                hint="log in by hand, and read what the login shell prints",
                log="/var/log/salt/master",
            )

    with ThreadPoolExecutor(max(1, min(len(hosts), max_parallel + MAX_EXTRA_THREADS))) as pool:
        try:
            return dict(zip((host.name for host in hosts), pool.map(attempt, hosts), strict=True))
        except BaseException:
            slots.cancelled.set()
            raise


def run_program(arguments: Sequence[str], stdin: str = "", timeout: float = 10.0) -> ProcessResult:
    """Run a program on the master, or raise FileNotFoundError. ``timeout`` starts with its slot."""
    if which(arguments[0]) is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    slots = _current_slots.get() or _Slots(1)
    # Unlike pipes, files need no thread to drain them, and the kernel can limit their size.
    with slots.hold() as step_aside, _open(stdin) as source, _open() as out, _open() as err:
        started = time.monotonic()
        command = ["/bin/sh", "-c", WRAPPER, "sh", *arguments]
        with _start(command, source, out, err) as child:
            while child.returncode is None and (elapsed := time.monotonic() - started) < timeout:
                if _is_flooded(out, err) or slots.cancelled.is_set():
                    break
                if elapsed >= HANG_THRESHOLD_S:
                    step_aside()
                with suppress(subprocess.TimeoutExpired):
                    child.wait(min(TICK_S, timeout - elapsed))
            returncode = child.returncode
        flooded = _is_flooded(out, err)
        elapsed = time.monotonic() - started
        return ProcessResult(
            None if flooded else returncode, _read(out), _read(err), elapsed, flooded
        )


@contextmanager
def _start(
    command: Sequence[str], stdin: IO[bytes], stdout: IO[bytes], stderr: IO[bytes]
) -> Iterator[subprocess.Popen[bytes]]:
    """A new session has no terminal to prompt on, and can be killed with its proxy command."""
    with subprocess.Popen(
        command, stdin=stdin, stdout=stdout, stderr=stderr, start_new_session=True
    ) as child:
        try:
            yield child
        finally:
            if child.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)


def _is_flooded(*files: IO[bytes]) -> bool:
    return any(os.fstat(file.fileno()).st_size >= MAX_OUTPUT_BYTES for file in files)


def _read(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read(MAX_OUTPUT_BYTES).decode(errors="replace")


def _open(content: str = "") -> IO[bytes]:
    """The file has no name, because its content may be secret."""
    with _require_space():
        file = TemporaryFile()  # noqa: SIM115
        file.write(content.encode())
        file.seek(0)
    return file


@contextmanager
def create_directory() -> Iterator[Path]:
    """Yield a private directory for the files that a program writes."""
    with _require_space():
        directory = TemporaryDirectory(prefix="metalk8s-expand-ssh-")
    with directory as name:
        yield Path(name)


@contextmanager
def _require_space() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UnreachableError(
            f"the master cannot write a temporary file: {error.strerror}",
            code="temporary-file-unwritable",
            hint="free space in /tmp on the master",
        ) from error
