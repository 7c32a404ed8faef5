"""Put each host into its own cgroup in every hierarchy.

Kubelets that share /kubepods kill each other's Pods. A host's cgroups are children of the caller's
cgroups, so that the caller's resource limits apply to the host. They are looked up by name in the
whole hierarchy, because the process that cleans up may be in a different cgroup than the process
that started the host.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from metalk8s_lab.errors import LabError
from metalk8s_lab.settings import LAB_NAME
from metalk8s_lab.topology import is_host_name

_ROOT = Path("/sys/fs/cgroup")
_PROC_SELF_CGROUP = Path("/proc/self/cgroup")
_PREFIX = f"{LAB_NAME}-"


def is_unified() -> bool:
    """Return whether the machine has cgroup v2 only."""
    return (_ROOT / "cgroup.controllers").exists()


def is_writable() -> bool:
    """Return whether this process can create the cgroups of a host."""
    parents = _list_parent_groups()
    return bool(parents) and all(os.access(parent, os.W_OK) for parent in parents)


def _list_parent_groups() -> list[Path]:
    """Return this process's cgroup in every hierarchy, as parents for the cgroups of hosts.

    This includes the v2 hierarchy of a hybrid machine, because systemd-nspawn reuses a host's v2
    path in the systemd hierarchy. Without a v2 cgroup of their own, all hosts would share the same
    cgroups, and their kubelets would remove each other's.
    """
    groups = []
    for line in _PROC_SELF_CGROUP.read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        mount = _find_hierarchy(controllers)
        if mount is not None and (mount / path.lstrip("/")).is_dir():
            groups.append(mount / _strip_host_group(path))
    return groups


def _find_hierarchy(controllers: str) -> Path | None:
    """Return the mount point for a controller list from /proc/self/cgroup, or None if missing."""
    if not controllers and is_unified():
        return _ROOT
    name = controllers.removeprefix("name=") or "unified"
    return _ROOT / name if (_ROOT / name).is_dir() else None


def _strip_host_group(path: str) -> str:
    """Return the part of a cgroup path above any lab host's cgroup, as a relative path.

    For example, ``/user.slice/metalk8s-lab-cp-1/payload`` gives ``user.slice``.
    """
    parts: list[str] = []
    for part in path.strip("/").split("/"):
        if part.startswith(_PREFIX):
            break
        parts.append(part)
    return "/".join(parts)


def find(host: str) -> list[Path]:
    """Return the host's cgroup in every hierarchy, no matter which process created it."""
    groups = []
    for directory, subdirectories, _ in os.walk(_ROOT):
        if _PREFIX + host in subdirectories:
            groups.append(Path(directory) / (_PREFIX + host))
        subdirectories[:] = [
            name
            for name in subdirectories
            if not name.startswith(_PREFIX) and name not in ("kubepods", "system.slice")
        ]
    return groups


def list_host_names() -> set[str]:
    """Return the names of all hosts that have a cgroup, whether or not they are running."""
    hosts: set[str] = set()
    for _, subdirectories, _ in os.walk(_ROOT):
        hosts.update(
            name.removeprefix(_PREFIX) for name in subdirectories if name.startswith(_PREFIX)
        )
        subdirectories[:] = [name for name in subdirectories if not name.startswith(_PREFIX)]
    return {host for host in hosts if is_host_name(host)}


def create(host: str) -> list[Path]:
    """Create the host's cgroups and return their ``cgroup.procs`` files.

    A process joins the host's cgroups when its ID is written to all of these files.
    """
    files = []
    for parent in _list_parent_groups():
        group = parent / (_PREFIX + host)
        group.mkdir(exist_ok=True)
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (group / name).exists() and (parent / name).exists():
                (group / name).write_text((parent / name).read_text())
        files.append(group / "cgroup.procs")
    return files


def list_pids(host: str) -> set[int]:
    """Return the IDs of all processes in the host's cgroups and their descendants."""
    pids: set[int] = set()
    for directory in _walk_groups(host):
        try:
            pids.update(int(pid) for pid in (directory / "cgroup.procs").read_text().split())
        except OSError:
            continue  # The cgroup was just deleted, or is threaded.
    return pids - {0}


def thaw(host: str) -> None:
    """Thaw all cgroups of the host, because a frozen process cannot be killed.

    The container runtime freezes a container to stop it, and may be killed before it thaws it.
    """
    for directory in _walk_groups(host):
        for name, value in (("freezer.state", "THAWED"), ("cgroup.freeze", "0")):
            # The cgroup can disappear at any time.
            with suppress(OSError):
                if (directory / name).exists():
                    (directory / name).write_text(value)


def _walk_groups(host: str) -> Iterator[Path]:
    """Yield the host's cgroup in every hierarchy, and all their descendants."""
    for group in find(host):
        for directory, _, _ in os.walk(group):
            yield Path(directory)


def remove(host: str, timeout: float = 10) -> None:
    """Remove the host's cgroups from every hierarchy.

    The caller must have killed the host's processes. Raise ``LabError`` if any cgroup is still in
    use after ``timeout`` seconds.
    """
    deadline = time.monotonic() + timeout
    while groups := find(host):
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                try:
                    os.rmdir(directory)
                except OSError:
                    continue
        if time.monotonic() > deadline:
            remaining = ", ".join(str(group) for group in groups if group.exists())
            if remaining:
                raise LabError(f"{host}: cannot remove cgroups within {timeout:.0f} s: {remaining}")
        time.sleep(0.05)
