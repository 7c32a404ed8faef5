"""Download and unpack pinned packages of conda-forge. Their dependencies are not resolved."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from runtime.cache import get_path, lock
from runtime.errors import RuntimeBuildError
from runtime.packages import CondaPackage

_DOWNLOAD_SCRIPT = Path(__file__).with_name("conda_download.py")


def fetch(package: CondaPackage, cache: Path) -> Path:
    """Return the directory of the unpacked package, downloading it if it is not cached."""
    directory = get_path(cache, package)
    if not directory.exists():
        with lock(cache) as scratch:
            # Another build may have added it while this one waited for the lock.
            if not directory.exists():
                _download(package, scratch).rename(directory)
    return directory


def unpack(packages: Sequence[CondaPackage], target: Path, cache: Path) -> None:
    """Merge the packages' files, with their modes and symbolic links, into a new directory.

    Unlike conda, this neither runs install scripts nor replaces the build prefix in files.
    """
    for package in packages:
        source = fetch(package, cache)
        shutil.copytree(source, target, symlinks=True, dirs_exist_ok=True)
        # Every package has its metadata under this name.
        shutil.rmtree(target / "info")


def _download(package: CondaPackage, scratch: Path) -> Path:
    """Download, verify and unpack a package in ``scratch``. Return the unpacked directory."""
    target = scratch / "unpacked"
    target.mkdir()
    channel = os.environ.get("CONDA_FORGE_MIRROR") or "conda-forge"
    path = f"{package.subdirectory}/{package.filename}"
    # The script has its own timeout.
    result = subprocess.run(
        [sys.executable, _DOWNLOAD_SCRIPT, channel, path, package.sha256, target],
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode != 0:
        raise RuntimeBuildError(
            f"cannot download {package.filename} from conda-forge: {result.stderr.strip()};"
            " to use a mirror, set CONDA_FORGE_MIRROR to its URL"
        )
    return target
