"""Download prebuilt programs from conda-forge, pinned by checksum."""

from __future__ import annotations

import os
import platform
import sys
from dataclasses import dataclass
from pathlib import Path

from metalk8s_lab.builders import pypi
from metalk8s_lab.builders.cache import get_or_build
from metalk8s_lab.command import run
from metalk8s_lab.errors import LabError
from metalk8s_lab.parallel import for_each
from metalk8s_lab.registries import CONDA_FORGE, explain_download_errors
from metalk8s_lab.settings import KUBERNETES_VERSION, LAB_DIR, Settings

ARCHITECTURE = "x86_64"
_SUBDIRECTORY = "linux-64"
_RATTLER = pypi.Wheel(
    "py-rattler", "0.30.0", ("01f325df4a174af9f7ebdc286f2c8dcda71f9719d2c3a96c8d6768aa76714a6d",)
)
_UNPACK_SCRIPT = LAB_DIR.parent / "packaging" / "runtime" / "conda_download.py"
_KUBERNETES_BUILD = f"{KUBERNETES_VERSION.removeprefix('v')}-h6950dcc_0"
COREDNS_VERSION = "1.8.4"


@dataclass(frozen=True)
class Package:
    """A package of conda-forge. Its dependencies are ignored: the programs need only glibc."""

    filename: str
    sha256: str
    # The programs in its bin directory that the lab uses.
    programs: tuple[str, ...]


PACKAGES = (
    Package(
        f"kubernetes-server-{_KUBERNETES_BUILD}.conda",
        "631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907",
        ("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    ),
    Package(
        f"kubernetes-node-{_KUBERNETES_BUILD}.conda",
        "d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16",
        ("kubelet", "kube-proxy"),
    ),
    Package(
        f"kubernetes-client-{_KUBERNETES_BUILD}.conda",
        "1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e",
        ("kubectl",),
    ),
    Package(
        f"coredns-{COREDNS_VERSION}-ha8f183a_0.tar.bz2",
        "c08a38880c25d4e5ac2be81f308530d3be55a25b7ee6cbeea67552a449273c7e",
        ("coredns",),
    ),
)


def select_packages(programs: set[str]) -> list[Package]:
    """Return the packages that contain any of these programs.

    Raise ``LabError`` if there are such packages and this machine cannot run them.
    """
    packages = [package for package in PACKAGES if programs.intersection(package.programs)]
    if packages and platform.machine() != ARCHITECTURE:
        names = [name for package in packages for name in package.programs if name in programs]
        raise LabError(
            f"the lab downloads programs for {ARCHITECTURE} only, and this machine is"
            f" {platform.machine()}: set KUBERNETES_BINARIES to a directory with {', '.join(names)}"
        )
    return packages


def fetch(settings: Settings, programs: set[str]) -> dict[str, Path]:
    """Return the path of each requested program that conda-forge has, downloading it if needed."""
    packages = select_packages(programs)
    missing = [package for package in packages if not _get_cache_path(settings, package).exists()]
    if missing:
        rattler = pypi.install(settings, _RATTLER)
        for_each(lambda package: _download(settings, package, rattler), missing)
    paths = {}
    for package in packages:
        for name in programs.intersection(package.programs):
            paths[name] = _get_cache_path(settings, package) / "bin" / name
    return paths


def fetch_package(settings: Settings, path: str, sha256: str) -> Path:
    """Return the directory of any unpacked package, given its path in the channel."""
    subdirectory, filename = path.split("/")
    package = Package(filename, sha256, programs=())
    _download(settings, package, pypi.install(settings, _RATTLER), subdirectory)
    return _get_cache_path(settings, package)


def _get_cache_path(settings: Settings, package: Package) -> Path:
    return settings.cache / "conda" / package.sha256[:16]


def _download(
    settings: Settings, package: Package, rattler: Path, subdirectory: str = _SUBDIRECTORY
) -> None:
    def unpack(directory: Path) -> None:
        path = f"{subdirectory}/{package.filename}"
        arguments = [settings.conda_channel, path, package.sha256, str(directory)]
        environment = {**os.environ, "PYTHONPATH": str(rattler)}
        with explain_download_errors(package.filename, CONDA_FORGE):
            run([sys.executable, _UNPACK_SCRIPT, *arguments], env=environment, timeout=1800)

    description = f"downloading {package.filename} from conda-forge"
    get_or_build(_get_cache_path(settings, package), description, unpack)
