"""Collect the executables that a cluster needs, such as kubelet, etcd and CoreDNS.

A program in the directory that the environment variable ``KUBERNETES_BINARIES`` names takes
precedence. The others are downloaded from conda-forge or, if it has no suitable version, compiled.

Only x86_64 is tested. On another architecture, that directory must contain all the programs that
otherwise come from conda-forge.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from metalk8s_lab.builders import conda, go_programs
from metalk8s_lab.builders.cache import digest
from metalk8s_lab.errors import LabError
from metalk8s_lab.parallel import run_all
from metalk8s_lab.settings import Settings

CLUSTER_PROGRAMS = (
    "coredns",
    "crictl",
    "etcd",
    "etcdctl",
    "etcdutl",
    "flannel",
    "flanneld",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubectl",
    "kubelet",
    "pause",
)


def compute_cache_key(settings: Settings) -> str:
    """Return a digest that changes whenever a cluster program does, without downloading any."""
    provided = _find_provided(settings, CLUSTER_PROGRAMS)
    missing = set(CLUSTER_PROGRAMS).difference(provided)
    return digest(
        {name: (path.stat().st_size, path.stat().st_mtime_ns) for name, path in provided.items()},
        [package.sha256 for package in conda.select_packages(missing)],
        go_programs.compute_cache_key(missing),
    )


def collect(settings: Settings, programs: Collection[str] = CLUSTER_PROGRAMS) -> dict[str, Path]:
    """Return the path of each program by name, downloading or compiling it if it is not cached."""
    provided = _find_provided(settings, programs)
    missing = set(programs).difference(provided)
    downloaded, compiled = run_all(
        lambda: conda.fetch(settings, missing), lambda: go_programs.build(settings, missing)
    )
    return provided | downloaded | compiled


def _find_provided(settings: Settings, programs: Collection[str]) -> dict[str, Path]:
    """Return the path of each of ``programs`` that is in the ``KUBERNETES_BINARIES`` directory."""
    directory = settings.prebuilt
    if directory is None:
        return {}
    if not directory.is_dir():
        raise LabError(f"KUBERNETES_BINARIES={directory}: there is no such directory")
    return {name: directory / name for name in programs if (directory / name).is_file()}
