"""The child process: calls one function of a real plugin, under the archive's own Python.

Usage: ``python3 child.py CONTROL_FD PARENT_PID``. The parent is Salt's process.
"""

from __future__ import annotations

import ctypes
import importlib.util
import logging
import os
import signal
import socket
import sys
import threading
import types
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NoReturn, TextIO

TREE = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(TREE / "shim"), str(TREE / "salt" / "_utils")]

from metalk8s_expand.platform.salt.in_process import dispatch  # noqa: E402
from metalk8s_expand_shim import wire  # noqa: E402

# See prctl(2).
PR_SET_PDEATHSIG = 1
MAX_QUEUED_LOGS = 10_000


class SaltException(Exception):
    """Stands in for the base class of Salt's exceptions."""


class CommandExecutionError(SaltException):
    """Stands in for the error of an execution function."""


class SaltClientError(SaltException):
    """Stands in for the error of a Salt client or a roster."""


class Interrupted(SystemExit):
    """Ctrl-C has arrived while the library had no handler of its own for it."""


class SaltProcess:
    """The connection to Salt's process. Threads and forked processes can share it."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        # The IDs of objects whose proxies are gone. They go along with the next request.
        self.released: deque[int] = deque()
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        # Held during a request. It is reentrant for the sake of signal handlers.
        self._lock = threading.RLock()
        self._is_waiting = False
        self._queued_logs: deque[tuple[Any, ...]] = deque(maxlen=MAX_QUEUED_LOGS)

    def write_log(self, *args: Any) -> None:
        """Call ``PluginCall.write_log``, or queue the message if Salt's process is busy.

        Neither a signal handler nor the thread that renews the Lease can wait for a slow call.
        """
        self._queued_logs.append(args)
        if self._lock.acquire(blocking=False):
            try:
                self._flush_logs()
            finally:
                self._lock.release()

    def _flush_logs(self) -> None:
        while self._queued_logs and not self._is_waiting:
            args = self._queued_logs.popleft()
            self._exchange(wire.Request(wire.PLUGIN_CALL_ID, "write_log", args, {}))

    def call_target(
        self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], returns_instance: bool
    ) -> Any:
        """Call the function or class that has this dotted name in Salt's process."""
        return self.send(wire.Request(None, name, args, kwargs, returns_instance))

    def send(self, request: wire.Request) -> Any:
        with self._lock:
            kind, value = self._exchange(request)
            self._flush_logs()
        if kind == wire.ERROR:
            raise wire.rebuild_error(value, sys.modules.get("salt.exceptions"))
        return Proxy(self, value) if request.returns_instance else value

    def _exchange(self, request: wire.Request) -> Any:
        was_waiting = self._is_waiting
        try:
            self._is_waiting = True
            ours, theirs = socket.socketpair()
            with Connection(ours.detach()) as connection:
                with theirs:
                    socket.send_fds(self._control, [b"\1"], [theirs.fileno()])
                wire.send(connection, (request, self._take_released()))
                return wire.receive(connection)
        finally:
            self._is_waiting = was_waiting

    def _take_released(self) -> list[int]:
        object_ids = []
        with suppress(IndexError):
            while True:
                object_ids.append(self.released.popleft())
        return object_ids


class Proxy:
    """Stands for an object in Salt's process, and forwards calls of its methods."""

    def __init__(self, process: SaltProcess, object_id: int) -> None:
        self._process = process
        self._object_id = object_id

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            return self._process.send(wire.Request(self._object_id, name, args, kwargs))

        return call

    def __del__(self) -> None:
        self._process.released.append(self._object_id)


class SaltLogHandler(logging.StreamHandler[TextIO]):
    """Passes log messages to Salt's handlers, which have its format and its log file.

    The library recognizes the handler for the terminal by its stream, to hide messages from it or
    to erase the progress display first. So there is one of these for each destination.
    """

    def __init__(self, process: SaltProcess, level: int, to_terminal: bool) -> None:
        super().__init__()
        self.stream = sys.stderr if to_terminal else None  # type: ignore[assignment]
        self.setLevel(level)
        self._process = process
        self._to_terminal = to_terminal

    def emit(self, record: logging.LogRecord) -> None:
        try:
            message = self.format(record)
            self._process.write_log(record.name, record.levelno, message, self._to_terminal)
        except (OSError, EOFError, AttributeError, TypeError, ValueError):
            self.handleError(record)


def exit_with_parent(parent_pid: int) -> None:
    """Have the kernel kill this process when Salt's process dies, even from SIGKILL."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != parent_pid:
        sys.exit(1)


def install_salt_modules(salt_version: tuple[int, ...]) -> None:
    """Register stand-ins for ``salt.exceptions`` and ``salt.version``, which our code imports."""
    exceptions = types.ModuleType("salt.exceptions")
    for error in (SaltException, CommandExecutionError, SaltClientError):
        setattr(exceptions, error.__name__, error)
    version = types.ModuleType("salt.version")
    vars(version)["__version_info__"] = salt_version
    vars(version)["__saltstack_version__"] = types.SimpleNamespace(major=salt_version[0])
    package = types.ModuleType("salt")
    vars(package).update(exceptions=exceptions, version=version, __path__=[])
    sys.modules.update({module.__name__: module for module in (package, exceptions, version)})


def set_up_logging(process: SaltProcess, terminal_level: int, file_level: int) -> None:
    root = logging.getLogger()
    root.setLevel(min(terminal_level, file_level))
    root.addHandler(SaltLogHandler(process, terminal_level, to_terminal=True))
    root.addHandler(SaltLogHandler(process, file_level, to_terminal=False))


def call_function(description: dict[str, Any]) -> dict[str, Any]:
    """Load the plugin as Salt's loader would, call the function, and return the outcome."""
    spec = importlib.util.spec_from_file_location("plugin", description["plugin"])
    assert spec is not None and spec.loader is not None
    plugin = importlib.util.module_from_spec(spec)
    context: dict[str, Any] = {}
    vars(plugin).update(
        __opts__=description["opts"],
        __pillar__=description["pillar"],
        __context__=context,
    )
    outcome: dict[str, Any] = {}
    try:
        spec.loader.exec_module(plugin)
        function = getattr(plugin, description["function"])
        outcome["result"] = function(*description["args"], **description["kwargs"])
    except KeyboardInterrupt:
        outcome["interrupted"] = True
    except Exception as error:
        if not isinstance(error, SaltException):
            logging.getLogger("metalk8s_expand").exception("%s failed", description["function"])
        outcome["error"] = wire.describe_error(error)
    if "retcode" in context:
        outcome["retcode"] = context["retcode"]
    return outcome


def raise_interrupted(number: int, frame: object) -> NoReturn:
    raise Interrupted


def main(control_fd: int, parent_pid: int) -> None:
    exit_with_parent(parent_pid)
    signal.signal(signal.SIGINT, raise_interrupted)
    os.set_inheritable(control_fd, False)
    process = SaltProcess(socket.socket(fileno=control_fd))
    dispatch.use_transport(process.call_target)
    call = Proxy(process, wire.PLUGIN_CALL_ID)
    try:
        description = call.describe()
        os.environ.update(description["environment"])
        install_salt_modules(description["salt_version"])
        set_up_logging(process, description["terminal_log_level"], description["file_log_level"])
        call.finish(call_function(description))
    except Interrupted:
        # Die from the signal, so that Salt's process lets its own handler deal with it.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
