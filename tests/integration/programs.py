"""etcd, etcdctl, kube-apiserver, kubectl and others, from the lab's cache.

If the cache does not have them, they are built first, which takes minutes.
"""

from __future__ import annotations

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def find() -> dict[str, Path]:
    """Return the paths of the programs by name."""
    sys.path.insert(0, str(ROOT / "lab"))
    from metalk8s_lab import settings
    from metalk8s_lab.builders import binaries

    return binaries.collect(settings.from_environment())


def find_debian_files() -> Path:
    """Return the directory with the files that the lab takes from Debian, such as nginx."""
    sys.path.insert(0, str(ROOT / "lab"))
    from metalk8s_lab import settings
    from metalk8s_lab.builders import debs

    return debs.build(settings.from_environment())


def build_haproxy_command() -> list[str]:
    """Return the command that runs the nodes' HAProxy, with the libraries of their system."""
    prefix = find_debian_files() / "node/usr/local"
    from metalk8s_lab import settings
    from metalk8s_lab.builders import rootfs

    loader = next(rootfs.build(settings.from_environment()).glob("usr/lib/*/ld-linux*"))
    return [str(loader), "--library-path", f"{loader.parent}:{prefix}/lib", f"{prefix}/bin/haproxy"]
