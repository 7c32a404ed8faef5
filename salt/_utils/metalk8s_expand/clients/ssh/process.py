"""Child processes with bounded time and output, for one host or for many in parallel.

A thread for each host waits, so that silent hosts do not delay the others. The number of processes
is limited, because each takes some megabytes and much of a CPU:

* ``max_parallel`` processes work at a time. A host takes a place when its process starts and
  releases it when the process ends.
* A host that does not send the SSH banner within two seconds has its process ended. A thread
  without a place then watches its port through a socket (``probe_port``). When the banner comes,
  the host requests a place again.
* A process that runs for longer than a login takes (the home directory, PAM or the command hangs)
  moves to one of ``max_parallel`` extra places. When these are full, it keeps its first place.

A silent host therefore holds a place for two seconds, regardless of its deadline. There are never
more than twice ``max_parallel`` processes. The clock of a host stops while the host waits for a
place, see ``Allowance``.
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
from shutil import which
from tempfile import TemporaryFile
from threading import Event, Semaphore
from typing import IO, Protocol, TypeVar

from metalk8s_expand.errors import ExpandError, UnreachableError

log = logging.getLogger(__name__)


class Named(Protocol):
    """An object whose name identifies its result."""

    @property
    def name(self) -> str: ...


Host = TypeVar("Host", bound=Named)
Result = TypeVar("Result")


# Far more than any answer of the extension, and far less than a flooding host can send within its
# deadline.
LIMIT = 4 << 20
# The kernel's limit also holds for the other files of the program and its children, such as
# known_hosts and the log of a proxy command. It stops a flood between two looks at the output.
LARGEST_FILE = 1 << 30
# The shell counts in blocks of 512 bytes.
LIMITED = f'ulimit -f {LARGEST_FILE // 512}; exec "$@"'
TICK_S = 1.0

# Called about once a second with the seconds since the start; returns whether to go on.
Tick = Callable[[float], bool]

# Extra threads for silent hosts: with more silent hosts than this, other hosts wait as well.
WATCHED = 512
HANGS_S = 3.0


@dataclass(frozen=True)
class ProcessResult:
    """Result of a process; ``returncode`` is None if it was ended for its time or its output."""

    returncode: int | None
    stdout: str
    stderr: str
    elapsed: float
    flooded: bool = False


def run_program(
    arguments: Sequence[str],
    stdin: str = "",
    timeout: float = 10.0,
    tick: Tick = lambda elapsed: True,
) -> ProcessResult:
    """Run a program with this input until it ends.

    Kill it after ``timeout`` seconds, or when it has printed too much. Raises FileNotFoundError if
    there is no such program.
    """
    if which(arguments[0]) is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    started = time.monotonic()
    with _files(stdin) as (given, stdout, stderr):

        def goes_on(elapsed: float) -> bool:
            sizes = [os.fstat(file.fileno()).st_size for file in (stdout, stderr)]
            return max(sizes) < LIMIT and tick(elapsed)

        process = subprocess.Popen(
            ["/bin/sh", "-c", LIMITED, "sh", *arguments],
            stdin=given,
            stdout=stdout,
            stderr=stderr,
            # Its own process group, so that its children (a proxy command) end with it, and no
            # terminal for prompts.
            start_new_session=True,
        )
        with process:
            try:
                _wait(process, started, timeout, goes_on)
            finally:
                returncode = process.returncode
                if returncode is None:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
        printed = []
        for file in (stdout, stderr):
            file.seek(0)
            printed.append(file.read(LIMIT))
    flooded = max(map(len, printed)) >= LIMIT
    return ProcessResult(
        None if flooded else returncode,
        printed[0].decode(errors="replace"),
        printed[1].decode(errors="replace"),
        time.monotonic() - started,
        flooded,
    )


@contextmanager
def _files(stdin: str) -> Iterator[tuple[IO[bytes], IO[bytes], IO[bytes]]]:
    """Yield files for the input, the output and the errors of a program.

    They need no thread that serves them, and the kernel limits their size.
    """
    try:
        given, stdout, stderr = TemporaryFile(), TemporaryFile(), TemporaryFile()  # noqa: SIM115
        given.write(stdin.encode())
        given.seek(0)
    except OSError as exc:
        raise UnreachableError(
            f"the master cannot write a temporary file: {exc.strerror}",
            hint="free space in /tmp on the master",
        ) from exc
    with given, stdout, stderr:
        yield given, stdout, stderr


def _wait(process: subprocess.Popen[bytes], started: float, timeout: float, tick: Tick) -> None:
    """Wait until the process ends, its time is over, or ``tick`` ends it."""
    while (elapsed := time.monotonic() - started) < timeout and tick(elapsed):
        with suppress(subprocess.TimeoutExpired):
            process.wait(min(TICK_S, timeout - elapsed))
            return


def run_on_all(
    targets: Iterable[Host], work: Callable[[Host], Result], max_parallel: int = 32
) -> dict[str, Result | UnreachableError]:
    """Run the work on many hosts in parallel.

    Return, by host name, the result or the UnreachableError of the host. The limit applies to
    processes that the work starts through ``run``: at most ``max_parallel`` work, and as many
    hang. An unexpected exception is the failure of its host: the host has printed what no code
    expects. Another ExpandError ends the work on all hosts.
    """
    chosen = list(targets)
    places = _Places(max(1, max_parallel))

    def attempt(target: Host) -> Result | UnreachableError:
        _current.set(places)
        try:
            return work(target)
        except UnreachableError as exc:
            return exc
        except ExpandError:
            raise
        except Exception as exc:
            log.exception("host %s: unexpected %s", target.name, type(exc).__name__)
            return UnreachableError(
                f"its answer cannot be used: {type(exc).__name__}: {exc}",
                node=target.name,
                hint="log in by hand, and read what the login shell prints",
                log="/var/log/salt/master",
            )

    with ThreadPoolExecutor(max_workers=max(1, min(len(chosen), max_parallel + WATCHED))) as pool:
        try:
            return dict(
                zip((target.name for target in chosen), pool.map(attempt, chosen), strict=True)
            )
        except BaseException:
            places.close()
            raise


class TimeBudget:
    """The seconds that one host has. The time that it waits for a place does not count."""

    def __init__(self, seconds: float) -> None:
        self.left = seconds

    @contextmanager
    def spent(self) -> Iterator[None]:
        """Subtract the time of the enclosed block."""
        started = time.monotonic()
        try:
            yield
        finally:
            self.left = max(0.0, self.left - (time.monotonic() - started))

    def at_least(self, seconds: float) -> None:
        """Raise the remaining time to ``seconds``, to diagnose a host that has used up its time."""
        self.left = max(self.left, seconds)


def run(arguments: Sequence[str], allowance: TimeBudget, stdin: str = "") -> ProcessResult:
    """Run a program within a host's allowance; inside ``on_all`` it takes a place."""
    places = _current.get() or _Places(1)
    with places.taken() as tick, allowance.spent():
        return run_program(arguments, stdin, allowance.left, tick)


class _Places:
    """Places for processes that work, and for processes that hang."""

    def __init__(self, max_parallel: int) -> None:
        self._working = Semaphore(max_parallel)
        self._hanging = Semaphore(max_parallel)
        self._closed = Event()

    @contextmanager
    def taken(self) -> Iterator[Tick]:
        """Wait for a place, and release it when the block ends.

        The block calls what it gets about once a second: a hanging process moves to another place.
        """
        held = self._working

        def tick(elapsed: float) -> bool:
            nonlocal held
            hangs = elapsed >= HANGS_S and held is self._working
            if hangs and self._hanging.acquire(blocking=False):
                held.release()
                held = self._hanging
            return not self._closed.is_set()

        held.acquire()
        try:
            if self._closed.is_set():
                raise UnreachableError("was not asked: the run stopped the work on all hosts")
            yield tick
        finally:
            held.release()

    def close(self) -> None:
        """Prevent new processes; running processes end within about a second."""
        self._closed.set()


_current: ContextVar[_Places | None] = ContextVar("places", default=None)
