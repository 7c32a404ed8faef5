"""Check that this machine can run the lab, and install the packages that it needs.

All checks run before anything is changed, and all problems are reported together with hints.
"""

from __future__ import annotations

import gzip
import os
import platform
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from metalk8s_lab.command import run, succeeds
from metalk8s_lab.errors import LabError
from metalk8s_lab.hosts import cgroups
from metalk8s_lab.progress import report_step
from metalk8s_lab.registries import DEBIAN, explain_download_errors
from metalk8s_lab.settings import Settings

_GIB = 1024**3
_MIN_MEMORY_GIB = 8
_MIN_DISK_GIB_EMPTY_CACHE = 25
_MIN_DISK_GIB_FULL_CACHE = 10
_MIN_INOTIFY_INSTANCES = 4096
_ROOT_REQUIRED = "root is needed for namespaces, mounts and packages: run it with sudo"
# The required kernel modules, with the configuration option that enables each.
_KERNEL_OPTIONS = {
    "overlay": "OVERLAY_FS",
    "bridge": "BRIDGE",
    "veth": "VETH",
    "nf_tables": "NF_TABLES",
    "loop": "BLK_DEV_LOOP",
}
# The required programs and files, with the Debian package that provides each.
_PACKAGES_BY_PROGRAM = {
    "systemd-nspawn": "systemd-container",
    "mmdebstrap": "mmdebstrap",
    "mkfs.xfs": "xfsprogs",
    "ip": "iproute2",
    "ssh-keygen": "openssh-client",
    "nsenter": "util-linux",
    "git": "git",
}
_PACKAGES_BY_FILE = {
    "/usr/share/keyrings/debian-archive-keyring.gpg": "debian-archive-keyring",
    "/etc/ssl/certs/ca-certificates.crt": "ca-certificates",
}


@dataclass(frozen=True)
class Facts:
    """The properties of the machine that decide whether it can run the lab."""

    # The operating system, such as "Linux".
    system: str
    is_root: bool
    # Whether this process can create namespaces, mounts and cgroups.
    can_start_containers: bool
    has_apt: bool
    free_memory_bytes: int
    # The free space for the state or for the cache, whichever is less.
    free_disk_bytes: int
    # Whether the cache already contains built artifacts.
    has_cached_artifacts: bool
    # Whether hosts of this lab are already using the memory that it needs.
    is_lab_running: bool
    # The keys of ``_KERNEL_OPTIONS`` that the kernel does not support.
    missing_kernel_features: tuple[str, ...]


def find_problems(facts: Facts) -> list[str]:
    """Return every reason why the machine cannot run the lab, each with a hint."""
    if facts.system != "Linux":
        return [f"the lab needs Linux, this is {facts.system}: use a Debian machine or VM"]

    problems = []
    if not facts.is_root:
        problems.append(_ROOT_REQUIRED)
    elif not facts.can_start_containers:
        problems.append(
            "root cannot create namespaces, mounts or cgroups here, as in an unprivileged"
            " container: use a physical machine or a VM"
        )
    if not facts.has_apt:
        problems.append(
            "apt-get is missing, but the lab is built from Debian packages: use Debian 12 or newer"
            " (or Ubuntu 24.04)"
        )

    free_memory_gib = facts.free_memory_bytes / _GIB
    if free_memory_gib < _MIN_MEMORY_GIB and not facts.is_lab_running:
        problems.append(
            f"{free_memory_gib:.1f} GiB of memory are free, {_MIN_MEMORY_GIB} are needed:"
            " stop other programs or add memory"
        )

    free_disk_gib = facts.free_disk_bytes / _GIB
    min_disk_gib = (
        _MIN_DISK_GIB_FULL_CACHE if facts.has_cached_artifacts else _MIN_DISK_GIB_EMPTY_CACHE
    )
    if free_disk_gib < min_disk_gib:
        problems.append(
            f"{free_disk_gib:.1f} GiB of disk are free, {min_disk_gib} are needed: free up space,"
            " or point METALK8S_LAB_STATE and METALK8S_LAB_CACHE to a larger disk"
        )

    for feature in facts.missing_kernel_features:
        option = _KERNEL_OPTIONS[feature]
        problems.append(f"the kernel lacks {feature}: use a kernel built with CONFIG_{option}")
    return problems


def check(settings: Settings) -> None:
    """Raise a ``LabError`` that lists all problems if this machine cannot run the lab."""
    problems = find_problems(_collect_facts(settings))
    if problems:
        details = "\n".join(f"  - {problem}" for problem in problems)
        raise LabError(f"this machine cannot run the lab; nothing was changed:\n{details}")


def check_root() -> None:
    """Raise ``LabError`` unless this process runs as root."""
    if os.geteuid() != 0:
        raise LabError(_ROOT_REQUIRED)


def raise_inotify_limit(limit: Path = Path("/proc/sys/fs/inotify/max_user_instances")) -> None:
    """Increase the kernel's limit on inotify instances to at least 4096, for the whole machine.

    Each host's systemd, kubelet and containerd use inotify, and they all count against the limit of
    this machine's root user. With the kernel's default of 128, a second lab does not boot.
    """
    if int(limit.read_text()) < _MIN_INOTIFY_INSTANCES:
        limit.write_text(str(_MIN_INOTIFY_INSTANCES))


def _find_missing_packages() -> list[str]:
    """Return the Debian packages that the lab needs and that are not installed."""
    packages = []
    for program, package in _PACKAGES_BY_PROGRAM.items():
        if not shutil.which(program, path=_get_search_path()):
            packages.append(package)
    for file, package in _PACKAGES_BY_FILE.items():
        if not Path(file).exists():
            packages.append(package)
    return packages


def install_packages() -> None:
    """Install the missing Debian packages."""
    packages = _find_missing_packages()
    if not packages:
        return
    with report_step(f"installing Debian packages: {' '.join(packages)}"):
        apt_install(packages)


def apt_install(packages: Sequence[str]) -> None:
    """Install Debian packages on this machine.

    Wait for the dpkg lock, because a freshly booted machine may still be installing updates.
    """
    lock_options = ["-o", "DPkg::Lock::Timeout=600"]
    with explain_download_errors(", ".join(packages), DEBIAN):
        run(["apt-get", "update", "-qq"], timeout=300)
        run(
            [
                "apt-get",
                "install",
                "-y",
                "-qq",
                "--no-install-recommends",
                *lock_options,
                *packages,
            ],
            timeout=1500,
            env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"},
        )


def _get_search_path() -> str:
    return f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin:/usr/bin:/bin"


def _collect_facts(settings: Settings) -> Facts:
    is_linux = platform.system() == "Linux"
    missing_features = []
    if is_linux:
        missing_features = [name for name in _KERNEL_OPTIONS if not _has_kernel_feature(name)]
    return Facts(
        system=platform.system(),
        is_root=os.geteuid() == 0,
        can_start_containers=is_linux and _can_start_containers(),
        has_apt=shutil.which("apt-get", path=_get_search_path()) is not None,
        free_memory_bytes=_read_available_memory() if is_linux else 0,
        free_disk_bytes=min(_read_free_space(settings.state), _read_free_space(settings.cache)),
        has_cached_artifacts=any((settings.cache / "artifacts").glob("[!.]*")),
        is_lab_running=is_linux and bool(cgroups.list_host_names()),
        missing_kernel_features=tuple(missing_features),
    )


def _can_start_containers() -> bool:
    probe = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "true"]
    return succeeds(probe) and cgroups.is_writable()


def _read_free_space(path: Path) -> int:
    """Return the free bytes on the file system of ``path``, which need not exist yet."""
    while not path.exists():
        path = path.parent
    return shutil.disk_usage(path).free


def _read_available_memory() -> int:
    for line in Path("/proc/meminfo").read_text().splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) * 1024
    return 0


def _has_kernel_feature(name: str) -> bool:
    """Return whether the kernel has a feature, as a module or built in.

    Return True if the kernel's configuration cannot be read.
    """
    if Path("/sys/module", name).exists() or succeeds(["modprobe", "--dry-run", name]):
        return True
    config = _read_kernel_config()
    if not config:
        return True
    option = f"CONFIG_{_KERNEL_OPTIONS[name]}"
    return f"\n{option}=y" in config or f"\n{option}=m" in config


def _read_kernel_config() -> str | None:
    """Return the build configuration of the running kernel, or None if it is unavailable."""
    embedded_config = Path("/proc/config.gz")
    if embedded_config.exists():
        return gzip.decompress(embedded_config.read_bytes()).decode()
    boot_config = Path(f"/boot/config-{platform.release()}")
    if boot_config.exists():
        return boot_config.read_text()
    return None
