"""Start the child process, pass signals on to it, and serve it until it exits."""

import os
import select
import signal
import socket
import subprocess
import threading
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from multiprocessing.reduction import recvfds
from typing import Any, Iterator, List

from metalk8s_expand_shim.server import Server

# Relative to the installed tree.
INTERPRETER = "python/bin/python3"
CHILD_SCRIPT = "shim/metalk8s_expand_shim/child.py"
FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGTSTP)
# A process that the child has forked keeps the control socket open, so its exit is also polled.
EXIT_POLL_INTERVAL_S = 0.2


def run_child(tree: str, server: Server) -> int:
    """Run the child to its end, and return its exit code, which is negative for a signal.

    If the child dies from a signal that was sent to this process, that signal then has its usual
    effect here. Raises OSError if the interpreter cannot be started.
    """
    control, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with control:
        with child_end:
            child = _start(tree, child_end.fileno())
        try:
            with _forward_signals(child) as forwarded:
                _serve(control, child, server)
                exit_code = child.wait()
        finally:
            if child.poll() is None:
                child.kill()
                child.wait()
    if -exit_code in forwarded:
        os.kill(os.getpid(), -exit_code)
    return exit_code


def _start(tree: str, control_fd: int) -> "subprocess.Popen[bytes]":
    command = [os.path.join(tree, INTERPRETER), "-I", "-X", "utf8"]
    command += [os.path.join(tree, CHILD_SCRIPT), str(control_fd), str(os.getpid())]
    # In our process group, the child would get Ctrl-C both from the terminal and from us, and a
    # second signal aborts a run. From its own session, it can still read and write the terminal.
    return subprocess.Popen(command, pass_fds=[control_fd], start_new_session=True)


def _serve(control: socket.socket, child: "subprocess.Popen[bytes]", server: Server) -> None:
    """Handle requests one at a time: Salt forks to start a job, which is unsafe with threads."""
    poller = select.poll()
    poller.register(control, select.POLLIN)
    while child.poll() is None:
        if not poller.poll(EXIT_POLL_INTERVAL_S * 1000):
            continue
        try:
            [request_fd] = recvfds(control, 1)
        except (EOFError, ConnectionError):
            return
        with socket.socket(socket.AF_UNIX, fileno=request_fd) as received:
            # A Salt module may have set a default timeout for all sockets.
            received.setblocking(True)
            with Connection(received.detach()) as connection:
                server.handle(connection)


@contextmanager
def _forward_signals(child: "subprocess.Popen[bytes]") -> Iterator[List[int]]:
    """Pass this process's signals on to the child. Yield the list of those that have arrived.

    This does nothing outside the main thread, as in a reactor.
    """
    forwarded: List[int] = []
    own_pid = os.getpid()

    def forward(number: int, frame: Any) -> None:
        if os.getpid() != own_pid:
            # A job that Salt has forked inherits this handler, but the signal is meant for the job.
            # It must survive a hangup that comes before it has detached from the terminal.
            if number != signal.SIGHUP:
                signal.signal(number, signal.SIG_DFL)
                os.kill(os.getpid(), number)
        elif number == signal.SIGTSTP:
            _suspend_with(child)
        else:
            forwarded.append(number)
            child.send_signal(number)

    previous_handlers = {}
    if threading.current_thread() is threading.main_thread():
        for number in FORWARDED_SIGNALS:
            # A signal that nohup has disabled stays so, in the child too.
            if signal.getsignal(number) != signal.SIG_IGN:
                previous_handlers[number] = signal.signal(number, forward)
    try:
        yield forwarded
    finally:
        for number, handler in previous_handlers.items():
            # None means that the handler was not installed from Python and cannot be restored.
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


def _suspend_with(child: "subprocess.Popen[bytes]") -> None:
    """Stop both processes for Ctrl-Z, and wake the child when this one is continued.

    This one stops by SIGTSTP, which the kernel discards if there is no shell to continue it, as
    under ``kubectl exec``. SIGSTOP would suspend it for good there.
    """
    with suppress(ProcessLookupError):
        child.send_signal(signal.SIGSTOP)
        handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, handler)
        child.send_signal(signal.SIGCONT)
