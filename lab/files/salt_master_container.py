#!/usr/bin/python3 -IS
"""Run Salt commands on the bootstrap host inside the Salt master's container.

This script is installed under the name of each Salt command. It runs that command in the container
like ``kubectl exec``, but as a child of the caller, so it shares the caller's standard streams and
process group and returns the command's exit code.

Under the name ``salt-master-container``, it has three subcommands:

* ``pid`` prints the process ID of the Salt master;
* ``wait`` waits until the master accepts connections;
* ``restart`` makes the kubelet recreate the master's Pod.
"""

from __future__ import annotations

import ctypes
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

PROC = Path("/proc")
CGROUPS = Path("/sys/fs/cgroup")
PREPARED_MANIFEST = Path("/etc/kubernetes/static-pods/salt-master.yaml")
MANIFEST = Path("/etc/kubernetes/manifests/salt-master.yaml")
RESTART_ANNOTATION = re.compile(r"(?<=metalk8s-lab/restarted: ')[^']*")
SALT_BIN = "/opt/salt/bin"
ENVIRONMENT = {
    "PATH": f"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:{SALT_BIN}",
    "HOME": "/root",
    "LANG": "C.UTF-8",
}
PORTS = (4505, 4506)
# Long enough for a busy kubelet, or for the back-off after repeated crashes of the container.
START_TIMEOUT_S = 90
FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
PR_SET_PDEATHSIG = 1
EXIT_FAILED = 125


class CommandError(Exception):
    """The arguments are invalid, or the Salt master did not become available."""


def main(argv: Sequence[str]) -> int:
    """Run the command selected by the script's name, and return the exit code."""
    name = os.path.basename(argv[0])
    try:
        if name != "salt-master-container":
            return run_in_container(
                wait_for_pid(find_master_pid), [f"{SALT_BIN}/{name}", *argv[1:]]
            )
        if argv[1:] == ["pid"]:
            print(wait_for_pid(find_master_pid))
        elif argv[1:] == ["wait"]:
            wait_for_pid(find_ready_master_pid)
        elif argv[1:] == ["restart"]:
            restart()
        else:
            raise CommandError("usage: salt-master-container pid|wait|restart")
    except CommandError as error:
        print(f"{name}: {error}", file=sys.stderr)
        return EXIT_FAILED
    return 0


def wait_for_pid(find_pid: Callable[[], int | None], timeout_s: float = START_TIMEOUT_S) -> int:
    """Poll ``find_pid`` until it returns a process ID. Raise ``CommandError`` on timeout."""
    deadline = time.monotonic() + timeout_s
    while True:
        pid = find_pid()
        if pid:
            return pid
        if time.monotonic() > deadline:
            raise CommandError(
                f"salt-master is still unavailable after {timeout_s} s:"
                " kubectl -n kube-system get pods"
            )
        time.sleep(0.2)


def find_master_pid(proc: Path = PROC) -> int | None:
    """Return the ID of the main process of the master's container, or None if there is none.

    That is a salt-master in another PID namespace whose parent is a containerd shim.
    """
    own_namespace = _read_link(proc / "self/ns/pid")
    for cmdline in proc.glob("[0-9]*/cmdline"):
        process = cmdline.parent
        if b"salt-master" not in _read_bytes(cmdline):
            continue
        if _read_link(process / "ns/pid") in ("", own_namespace):
            continue
        parent_match = re.search(rb"^PPid:\t(\d+)", _read_bytes(process / "status"), re.MULTILINE)
        if not parent_match:
            continue
        parent_name = _read_bytes(proc / parent_match[1].decode() / "comm")
        if parent_name.startswith(b"containerd-shim"):
            return int(process.name)
    return None


def find_ready_master_pid() -> int | None:
    """Return the master's process ID if it accepts connections on both ports, or else None."""
    pid = find_master_pid()
    for port in PORTS:
        address = _read_master_address()
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            if pid and probe.connect_ex((address, port)):
                return None
    return pid


def _read_master_address() -> str:
    config = Path("/etc/salt/master.d/99-metalk8s.conf").read_text()
    match = re.search(r"^interface: *(\S+)", config, re.MULTILINE)
    return match[1] if match else "127.0.0.1"


def restart() -> None:
    """Recreate the master's Pod from the prepared manifest, and wait until it is ready.

    A changed annotation makes it a new Pod to the kubelet, which stops the old one and starts the
    new one without a crash back-off.
    """
    old_pid = find_master_pid()
    temporary = MANIFEST.with_name(f".{MANIFEST.name}")
    temporary.write_text(RESTART_ANNOTATION.sub(str(time.time_ns()), PREPARED_MANIFEST.read_text()))
    temporary.chmod(0o600)
    temporary.rename(MANIFEST)

    def find_new_pid() -> int | None:
        pid = find_ready_master_pid()
        return None if pid == old_pid else pid

    wait_for_pid(find_new_pid)


def run_in_container(pid: int, command: Sequence[str]) -> int:
    """Run a command in the namespaces and cgroups of process ``pid``, and return its exit code."""
    kinds = ("ipc", "uts", "pid", "mnt")
    namespaces = {
        kind: os.open(PROC / str(pid) / "ns" / kind, os.O_RDONLY | os.O_CLOEXEC) for kind in kinds
    }
    procs_files = []
    for line in _read_bytes(PROC / str(pid) / "cgroup").decode().splitlines():
        procs_file = _find_procs_file(line)
        if procs_file:
            procs_files.append(procs_file)
    signal.pthread_sigmask(signal.SIG_BLOCK, {*FORWARDED_SIGNALS, signal.SIGCHLD})
    os.setns(namespaces["pid"], os.CLONE_NEWPID)
    child = os.fork()
    if child:
        return _wait_for_child(child)
    try:
        # Do this first, so that killing the parent always terminates the command too.
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
        for procs_file in procs_files:
            # "0" stands for the writing process.
            procs_file.write_text("0")
        for kind in ("ipc", "uts", "mnt"):
            os.setns(namespaces[kind])
        os.chdir("/")
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        os.execve(command[0], list(command), {**os.environ, **ENVIRONMENT})
    except OSError as error:
        print(f"{command[0]}: {error}", file=sys.stderr)
    os._exit(EXIT_FAILED)


def _wait_for_child(child: int) -> int:
    """Wait for the command to exit, and return its exit code.

    Signals for the process group reach the command directly. Only a signal that comes from outside
    this host's PID namespace, and so was meant for this process alone, is forwarded.
    """
    while True:
        received = signal.sigwaitinfo({*FORWARDED_SIGNALS, signal.SIGCHLD})
        if received.si_signo == signal.SIGCHLD:
            exited_pid, status = os.waitpid(child, os.WNOHANG)
            if exited_pid:
                return _propagate_exit(status)
        # The kernel sends such a signal when our parent, outside the PID namespace, dies.
        elif received.si_code == 0 and received.si_pid == 0:
            os.kill(child, received.si_signo)


def _propagate_exit(status: int) -> int:
    """Return the child's exit code, or die from the same signal that killed the child."""
    if os.WIFSIGNALED(status):
        signal_number = os.WTERMSIG(status)
        if signal_number != signal.SIGKILL:
            signal.signal(signal_number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal_number})
        os.kill(os.getpid(), signal_number)
    return os.waitstatus_to_exitcode(status)


def _find_procs_file(line: str) -> Path | None:
    """Return the cgroup.procs file for a line of ``/proc/PID/cgroup``, or None if it is missing."""
    _, controllers, path = line.split(":", 2)
    if controllers:
        hierarchy = CGROUPS / controllers.removeprefix("name=")
    else:
        hierarchy = CGROUPS / "unified" if (CGROUPS / "unified").is_dir() else CGROUPS
    procs_file = hierarchy / path.lstrip("/") / "cgroup.procs"
    return procs_file if procs_file.exists() else None


def _read_bytes(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _read_link(path: Path) -> str:
    try:
        return os.readlink(path)
    except OSError:
        return ""


if __name__ == "__main__":
    sys.exit(main(sys.argv))
