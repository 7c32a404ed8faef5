"""Run a host: a systemd-nspawn container with systemd, its own network interface and cgroups."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from metalk8s_lab.command import run, succeeds
from metalk8s_lab.errors import LabError
from metalk8s_lab.hosts import cgroups, disk, identity, network
from metalk8s_lab.settings import Settings
from metalk8s_lab.topology import BRIDGE, Host

_POWER_OFF_SIGNAL = signal.SIGRTMIN + 4  # asks systemd to power off without D-Bus
_STOP_TIMEOUT_S = 30.0
_START_TIMEOUT_S = 60.0
_ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/opt/salt/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "USER": "root",
    "LANG": "C.UTF-8",
}
_ADMIN_CONFIG = "/etc/kubernetes/admin.conf"
# The arguments are a count, that many cgroup.procs files to join, and the command to execute.
_JOIN_CGROUPS_SCRIPT = (
    'count=$1; shift; while [ "$count" -gt 0 ]; do echo $$ >"$1"; shift; count=$((count-1)); done;'
    ' exec "$@"'
)
# systemd-nspawn exits with 133 if its host reboots. The arguments are the lab's program, the host,
# and the command that runs it.
_REBOOT_SCRIPT = 'lab=$1 host=$2; shift 2; "$@"; [ $? != 133 ] || exec "$lab" start "$host"'
_LAB_PROGRAM = Path(__file__).resolve().parents[2] / "lab"


def find_init_pid(name: str) -> int | None:
    """Return the PID of the host's init on this machine, or None if the host is stopped."""
    for pid in cgroups.list_pids(name):
        try:
            status = Path(f"/proc/{pid}/status").read_text()
        except OSError:
            continue
        fields = dict(line.split(":\t", 1) for line in status.splitlines() if ":\t" in line)
        is_init = fields["NSpid"].split()[1:] == ["1"]
        if is_init and not fields["State"].startswith(("Z", "X")):  # Not a zombie, and not dead.
            return pid
    return None


def reset_disk(settings: Settings, host: Host, system: Path) -> None:
    """Discard everything that a stopped host has written, leaving the base system ``system``.

    The host keeps its name, addresses, SSH keys and machine ID.
    """
    disk.unmount_root(settings, host.name)
    disk.discard(settings, disk.get_host_directory(settings, host.name))
    identity.install(settings, host, disk.mount_root(settings, host.name, system))


def launch(settings: Settings, host: Host, system: Path, binds: Sequence[str] = ()) -> None:
    """Start the host unless it is running, without waiting for it to boot.

    ``system`` is the base system for a host that has no disk yet. ``binds`` are read-only bind
    mounts in the form ``SOURCE:TARGET``.
    """
    if find_init_pid(host.name):
        return
    clean_up(settings, host.name)
    if not disk.get_host_directory(settings, host.name).is_dir():
        reset_disk(settings, host, system)
    root = disk.mount_root(settings, host.name, system)
    procs_files = cgroups.create(host.name)
    nspawn = _build_nspawn_command(settings, host, root, binds)
    supervisor = ["/bin/sh", "-c", _REBOOT_SCRIPT, "host", str(_LAB_PROGRAM), host.name]
    settings.logs.mkdir(parents=True, exist_ok=True)
    with (settings.logs / f"{host.name}.log").open("ab") as log:
        subprocess.Popen(
            [*supervisor, *_wrap_in_cgroups(nspawn, procs_files)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            cwd="/",
        )


def _wrap_in_cgroups(command: Sequence[str], procs_files: Sequence[Path]) -> list[str]:
    """Return a command line that moves itself into some cgroups and then runs ``command``.

    ``procs_files`` are the ``cgroup.procs`` files of those cgroups.
    """
    paths = [str(file) for file in procs_files]
    return ["/bin/sh", "-c", _JOIN_CGROUPS_SCRIPT, "join", str(len(paths)), *paths, *command]


def _build_nspawn_command(
    settings: Settings, host: Host, root: Path, binds: Sequence[str]
) -> list[str]:
    data = disk.get_host_directory(settings, host.name) / "data"
    options = [
        "--quiet",
        f"--directory={root}",
        f"--machine={host.name}",
        "--boot",
        "--register=no",
        "--keep-unit",
        "--console=read-only",
        "--resolv-conf=off",
        "--timezone=off",
        "--link-journal=no",
        f"--network-bridge={BRIDGE}",
        "--capability=all",
        "--system-call-filter=@keyring bpf @mount",
        *(f"--bind={data / name}:{target}" for name, target in disk.DATA_DIRECTORIES.items()),
        *(f"--bind-ro={bind}" for bind in binds),
    ]
    if settings.has_workload_plane:
        options.append(f"--network-veth-extra={network.name_workload_link(host.name)}:host1")
    return [*network.ENTER, "systemd-nspawn", *options]


def wait_until_ready(settings: Settings, host: Host) -> None:
    """Wait until the host's sshd responds. Raise ``LabError`` after 60 seconds."""
    deadline = time.monotonic() + _START_TIMEOUT_S
    while not _is_ready(host):
        if time.monotonic() > deadline:
            log = settings.logs / f"{host.name}.log"
            last_lines = log.read_text(errors="replace").splitlines()[-15:]
            raise LabError(
                f"{host.name}: sshd did not respond at {host.address} within"
                f" {_START_TIMEOUT_S:.0f} s. The last lines of {log}:\n" + "\n".join(last_lines)
            )
        time.sleep(0.1)


def _is_ready(host: Host) -> bool:
    """Return whether the host is running and sends an SSH banner."""
    if not find_init_pid(host.name):
        return False
    probe = f"exec 3<>/dev/tcp/{host.address}/22 && read -r -t 2 line <&3 && [[ $line == SSH-* ]]"
    return succeeds([*network.ENTER, "timeout", "5", "bash", "-c", probe])


def build_exec_command(name: str, argv: Sequence[str]) -> list[str]:
    """Return a command line that runs ``argv`` as root inside a running host.

    The command receives SIGTERM when the caller dies, so that killing ``lab exec`` leaves no
    orphan. Raise ``LabError`` if the host is not running.
    """
    pid = find_init_pid(name)
    if pid is None:
        raise LabError(f"{name} is not running; start it: ./lab/lab start {name}")
    environment = {**_ENVIRONMENT, "TERM": os.environ.get("TERM", "dumb"), "HOSTNAME": name}
    if Path(f"/proc/{pid}/root{_ADMIN_CONFIG}").exists():
        environment["KUBECONFIG"] = _ADMIN_CONFIG
    enter = [
        "nsenter",
        f"--target={pid}",
        "--mount",
        "--uts",
        "--ipc",
        "--net",
        "--pid",
        "--cgroup",
        "--root",
    ]
    variables = [f"{key}={value}" for key, value in environment.items()]
    command = [
        *enter,
        "--",
        "env",
        "-i",
        "--chdir=/root",
        *variables,
        "setpriv",
        "--pdeathsig",
        "TERM",
        "--",
        *argv,
    ]
    procs_files = []
    if not cgroups.is_unified():
        procs_files = [group / "cgroup.procs" for group in cgroups.find(name)]
    return _wrap_in_cgroups(command, procs_files)


def execute(
    name: str,
    argv: Sequence[str],
    *,
    input: str | None = None,
    timeout: float = 60,
    check: bool = True,
) -> subprocess.CompletedProcess[str]:
    """Run a command inside a host, and return the result with its captured output.

    If ``check`` is true and the command fails, raise a ``LabError`` that includes the output.
    """
    result = run(build_exec_command(name, argv), input=input, timeout=timeout, check=False)
    if check and result.returncode != 0:
        output = (result.stdout + result.stderr).strip()[-3000:]
        raise LabError(f"{name}: {shlex.join(argv)}: exit code {result.returncode}\n{output}")
    return result


def stop(settings: Settings, name: str) -> bool:
    """Power off the host, or kill it after 30 seconds. Return whether it shut down cleanly."""
    is_clean_shutdown = True
    pid = find_init_pid(name)
    if pid is not None:
        _send_signal(pid, _POWER_OFF_SIGNAL)
        is_clean_shutdown = _wait_for_exit(name, _STOP_TIMEOUT_S)
    clean_up(settings, name)
    return is_clean_shutdown


def kill(settings: Settings, name: str) -> None:
    """Simulate a crash by killing all processes of the host with SIGKILL."""
    pid = find_init_pid(name)
    if pid is None:
        raise LabError(f"{name} is not running")
    _send_signal(pid, signal.SIGKILL)
    _wait_for_exit(name, 10)
    clean_up(settings, name)


def clean_up(settings: Settings, name: str) -> None:
    """Kill a host's processes, and remove its interface, mounts and cgroups. Keep its disk."""
    deadline = time.monotonic() + 20
    while pids := cgroups.list_pids(name):
        for pid in pids:
            _send_signal(pid, signal.SIGKILL)
        cgroups.thaw(name)
        if time.monotonic() > deadline:
            raise LabError(f"{name}: these processes cannot be killed: {sorted(pids)}")
        time.sleep(0.05)
    network.remove_interfaces(name)
    disk.unmount_root(settings, name)
    cgroups.remove(name)


def _wait_for_exit(name: str, timeout_s: float) -> bool:
    """Wait for the host's processes, including systemd-nspawn, to exit. Return False on timeout."""
    deadline = time.monotonic() + timeout_s
    while cgroups.list_pids(name):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


def _send_signal(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)
