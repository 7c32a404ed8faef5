"""Run programs such as ``ssh`` with limits on time and output, for one host or many in parallel.

Each host has its own thread, so unresponsive hosts do not delay the others. The number of processes
is limited, because each needs several megabytes of memory and a lot of CPU time. Before it starts a
process, a thread must acquire a slot, which is one unit of a semaphore:

* There are ``max_parallel`` regular slots. A host holds one only while its process is running.
* If a host sends no SSH banner within two seconds, its process exits. The thread then watches the
  port with a plain socket (``probe_port``), and requests a slot again once the banner arrives.
* A process that runs longer than a normal login (the home directory, PAM or the command hangs)
  moves to one of ``max_parallel`` overflow slots. If those are full, it keeps its regular slot.

An unresponsive host therefore holds a slot for two seconds, whatever its timeout, and there are
never more than ``2 * max_parallel`` processes. Waiting for a slot does not count against a host's
``TimeBudget``.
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

from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.errors import ExpandError, UnreachableError

log = logging.getLogger(__name__)


class Named(Protocol):
    """A host to pass to ``run_on_all``, which keys its results by the host's ``name``."""

    @property
    def name(self) -> str: ...


AnyTarget = TypeVar("AnyTarget", bound=Named)
Result = TypeVar("Result")


# Far more than our scripts print, and far less than a misbehaving host can send before its timeout.
MAX_OUTPUT_BYTES = 4 << 20
# Enforced by the kernel, to stop a flood between two checks of the output size. It is generous
# because it also applies to other files, such as known_hosts and the log of a proxy command.
MAX_FILE_BYTES = 1 << 30
# The shell counts in blocks of 512 bytes.
ULIMIT_WRAPPER = f'ulimit -f {MAX_FILE_BYTES // 512}; exec "$@"'
TICK_S = 1.0

# Called about once a second with the elapsed time. Returns whether the process may continue.
Tick = Callable[[float], bool]

# How many threads to start beyond ``max_parallel``, so that unresponsive hosts do not occupy them
# all. If more hosts than this are unresponsive, the healthy ones have to wait too.
MAX_EXTRA_THREADS = 512
# A process moves to an overflow slot after this time.
HANG_THRESHOLD_S = 3.0


@dataclass(frozen=True)
class ProcessResult:
    # None if the process was killed for exceeding its time or output limit.
    returncode: int | None
    stdout: str
    stderr: str
    elapsed: float
    # Whether the output reached ``MAX_OUTPUT_BYTES``.
    flooded: bool = False


def run_program(
    arguments: Sequence[str],
    stdin: str = "",
    timeout: float = 10.0,
    tick: Tick = lambda elapsed: True,
) -> ProcessResult:
    """Run a program on the master. Raises FileNotFoundError if it does not exist.

    It is killed after ``timeout`` seconds, if it prints too much, or if ``tick`` returns False.
    """
    if which(arguments[0]) is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    started = time.monotonic()
    with _open_standard_streams(stdin) as (stdin_file, stdout, stderr):

        def should_continue(elapsed: float) -> bool:
            sizes = [os.fstat(file.fileno()).st_size for file in (stdout, stderr)]
            return max(sizes) < MAX_OUTPUT_BYTES and tick(elapsed)

        process = subprocess.Popen(
            ["/bin/sh", "-c", ULIMIT_WRAPPER, "sh", *arguments],
            stdin=stdin_file,
            stdout=stdout,
            stderr=stderr,
            # A new session has no terminal to prompt on, and lets us kill the process together
            # with its children, such as a proxy command.
            start_new_session=True,
        )
        with process:
            try:
                _wait(process, started, timeout, should_continue)
            finally:
                returncode = process.returncode
                if returncode is None:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
        stdout_bytes = _read_output(stdout)
        stderr_bytes = _read_output(stderr)
    flooded = max(len(stdout_bytes), len(stderr_bytes)) >= MAX_OUTPUT_BYTES
    return ProcessResult(
        None if flooded else returncode,
        stdout_bytes.decode(errors="replace"),
        stderr_bytes.decode(errors="replace"),
        time.monotonic() - started,
        flooded,
    )


@contextmanager
def _open_standard_streams(stdin: str) -> Iterator[tuple[IO[bytes], IO[bytes], IO[bytes]]]:
    """Unlike pipes, files need no thread to drain them, and the kernel can limit their size."""
    try:
        stdin_file = TemporaryFile()  # noqa: SIM115
        stdout = TemporaryFile()  # noqa: SIM115
        stderr = TemporaryFile()  # noqa: SIM115
        stdin_file.write(stdin.encode())
        stdin_file.seek(0)
    except OSError as exc:
        raise UnreachableError(
            f"the master cannot write a temporary file: {exc.strerror}",
            code="temporary-file-unwritable",
            hint="free space in /tmp on the master",
        ) from exc
    with stdin_file, stdout, stderr:
        yield stdin_file, stdout, stderr


def _read_output(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read(MAX_OUTPUT_BYTES)


def _wait(process: subprocess.Popen[bytes], started: float, timeout: float, tick: Tick) -> None:
    while (elapsed := time.monotonic() - started) < timeout and tick(elapsed):
        with suppress(subprocess.TimeoutExpired):
            process.wait(min(TICK_S, timeout - elapsed))
            return


def run_on_all(
    targets: Iterable[AnyTarget], work: Callable[[AnyTarget], Result], max_parallel: int = 32
) -> dict[str, Result | UnreachableError]:
    """Call ``work`` for each host in parallel, and return the results by host name.

    ``max_parallel`` limits the processes that ``work`` starts through ``run``.

    A host that fails has an UnreachableError as its result. That includes unexpected exceptions,
    which usually mean that the host printed something unexpected. Any other ExpandError cancels
    the work on all hosts and is raised.
    """
    hosts = list(targets)
    slots = _Slots(max(1, max_parallel))

    log.debug("SSH: contacting %d hosts, %d at a time", len(hosts), max_parallel)

    def attempt(target: AnyTarget) -> Result | UnreachableError:
        _current_slots.set(slots)
        try:
            return work(target)
        except UnreachableError as exc:
            return exc
        except ExpandError:
            raise
        except Exception as exc:
            log.exception("host %s: unexpected %s", target.name, type(exc).__name__)
            return UnreachableError(
                f"cannot process the host's output: {tracebacks.record(exc)}",
                code="ssh-invalid-output",
                node=target.name,
                hint="log in by hand, and read what the login shell prints",
                log="/var/log/salt/master",
            )

    names = [host.name for host in hosts]
    thread_count = min(len(hosts), max_parallel + MAX_EXTRA_THREADS)
    with ThreadPoolExecutor(max_workers=max(1, thread_count)) as pool:
        try:
            return dict(zip(names, pool.map(attempt, hosts), strict=True))
        except BaseException:
            slots.close()
            raise


class TimeBudget:
    """A timeout that all SSH operations on one host share; ``left`` is the remaining seconds.

    Only the time inside ``spent`` blocks counts, so a host loses none while it waits for the
    ``ssh`` processes of other hosts to finish.
    """

    def __init__(self, seconds: float) -> None:
        self.left = seconds

    @contextmanager
    def spent(self) -> Iterator[None]:
        started = time.monotonic()
        try:
            yield
        finally:
            self.left = max(0.0, self.left - (time.monotonic() - started))

    def at_least(self, seconds: float) -> None:
        """Ensure that at least ``seconds`` remain, to allow time for diagnosing a timeout."""
        self.left = max(self.left, seconds)


def run(arguments: Sequence[str], budget: TimeBudget, stdin: str = "") -> ProcessResult:
    """Run a program with the time left in ``budget`` as its timeout, and deduct the time it takes.

    Inside ``run_on_all``, this first waits until the limit on concurrent processes allows another.
    """
    slots = _current_slots.get() or _Slots(1)
    with slots.acquire() as tick, budget.spent():
        return run_program(arguments, stdin, budget.left, tick)


class _Slots:
    """The regular and the overflow slots that the module's docstring describes."""

    def __init__(self, max_parallel: int) -> None:
        self._regular = Semaphore(max_parallel)
        self._overflow = Semaphore(max_parallel)
        self._closed = Event()

    @contextmanager
    def acquire(self) -> Iterator[Tick]:
        """Hold a slot during this block, which must call the yielded ``Tick``."""
        held = self._regular

        def tick(elapsed: float) -> bool:
            nonlocal held
            is_hanging = elapsed >= HANG_THRESHOLD_S and held is self._regular
            if is_hanging and self._overflow.acquire(blocking=False):
                held.release()
                held = self._overflow
            return not self._closed.is_set()

        held.acquire()
        try:
            if self._closed.is_set():
                raise UnreachableError(
                    "skipped because the work on all hosts was cancelled", code="ssh-cancelled"
                )
            yield tick
        finally:
            held.release()

    def close(self) -> None:
        """Prevent new processes from starting, and stop running ones within about a second."""
        self._closed.set()


_current_slots: ContextVar[_Slots | None] = ContextVar("ssh_slots", default=None)
