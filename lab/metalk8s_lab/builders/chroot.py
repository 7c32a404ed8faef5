"""Run build steps in a temporary copy of the hosts' base system.

Programs built there are compatible with the hosts, and the base system stays unmodified.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from metalk8s_lab.builders import rootfs
from metalk8s_lab.command import run
from metalk8s_lab.hosts import disk
from metalk8s_lab.registries import DEBIAN, explain_download_errors
from metalk8s_lab.settings import Settings

_CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"
_INHERITED_VARIABLE_PREFIXES = (
    "PIP_",
    "SSL_CERT_FILE",
    "REQUESTS_CA_BUNDLE",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
)


@dataclass(frozen=True)
class Chroot:
    """A writable overlay on the hosts' base system, in which commands can run."""

    # The mount point of the overlay.
    root: Path
    # The read-only base system, which is the overlay's lower layer.
    system: Path

    def run(self, *argv: str, timeout: float = 60) -> str:
        """Run a command in the chroot and return its standard output."""
        env = {
            name: value
            for name, value in os.environ.items()
            if name.startswith(_INHERITED_VARIABLE_PREFIXES)
        }
        env.update(
            PATH="/usr/sbin:/usr/bin:/sbin:/bin",
            HOME="/root",
            LC_ALL="C.UTF-8",
            DEBIAN_FRONTEND="noninteractive",
        )
        return run(["chroot", self.root, *argv], timeout=timeout, env=env).stdout

    def install(self, *packages: str) -> None:
        """Install Debian packages in the chroot, without starting their services."""
        install = ["apt-get", "install", "-y", "-qq", "--no-install-recommends"]
        with explain_download_errors(", ".join(packages), DEBIAN):
            self.run("apt-get", "update", "-qq", timeout=300)
            self.run(*install, *packages, timeout=900)

    def list_libraries(self, program: str) -> list[str]:
        """Return the paths of a program's shared libraries, as seen inside the chroot.

        The list is empty for a statically linked program.
        """
        output = run(["chroot", self.root, "ldd", program], check=False).stdout
        paths = {word for word in output.split() if word.startswith("/") and not word.endswith(":")}
        return sorted(paths)


@contextmanager
def create_temporary(settings: Settings, name: str) -> Iterator[Chroot]:
    """Yield a chroot that can use this machine's network, and remove it afterwards."""
    system = rootfs.build(settings)
    overlay = settings.cache / "build" / name
    root = overlay / "root"
    _remove(overlay)
    for directory in ("upper", "work", "root"):
        (overlay / directory).mkdir(parents=True)
    try:
        options = f"lowerdir={system},upperdir={overlay / 'upper'},workdir={overlay / 'work'}"
        run(["mount", "-t", "overlay", "overlay", "-o", options, root])
        for special in ("proc", "dev"):
            run(["mount", "--bind", f"/{special}", root / special])
        _disable_service_starts(root)
        _copy_network_config(root)
        yield Chroot(root, system)
    finally:
        _remove(overlay)


def _remove(overlay: Path) -> None:
    disk.unmount_below(overlay)
    shutil.rmtree(overlay, ignore_errors=True)


def _copy_network_config(root: Path) -> None:
    """Copy this machine's DNS, CA, apt and pip settings, so that downloads work in the chroot."""
    files = ("etc/resolv.conf", "etc/hosts", _CA_BUNDLE)
    targets_by_source = {Path("/", name): name for name in files}
    for path in sorted(Path("/etc/apt/apt.conf.d").glob("*")):
        if _is_download_config(path):
            targets_by_source[path] = f"etc/apt/apt.conf.d/{path.name}"
    # The last file that exists takes effect.
    for path in (
        Path("/etc/pip.conf"),
        Path.home() / ".pip/pip.conf",
        Path.home() / ".config/pip/pip.conf",
    ):
        targets_by_source[path] = "etc/pip.conf"

    for source, target in targets_by_source.items():
        if source.exists():
            (root / target).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, root / target)


def _disable_service_starts(root: Path) -> None:
    """Prevent Debian packages from starting their services when they are installed."""
    policy = root / "usr/sbin/policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)


def _is_download_config(path: Path) -> bool:
    """Return whether an apt configuration file sets download options and defines no hooks."""
    text = path.read_text(errors="replace")
    return "Acquire::" in text and "Invoke" not in text
