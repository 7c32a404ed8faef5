"""Download and unpack pinned wheels with pip. Their dependencies are not resolved."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from collections.abc import Sequence
from pathlib import Path

from runtime.cache import get_path, lock
from runtime.errors import RuntimeBuildError
from runtime.packages import Wheel
from runtime.pins import PYTHON_SERIES, WHEEL_PLATFORMS

_TIMEOUT_S = 900


def fetch(wheels: Sequence[Wheel], cache: Path) -> list[Path]:
    """Return the directory of each unpacked wheel, downloading those that are not cached."""
    if _find_missing(wheels, cache):
        with lock(cache) as scratch:
            # Another build may have added them while this one waited for the lock.
            if missing := _find_missing(wheels, cache):
                _download(missing, scratch)
            for wheel in missing:
                with zipfile.ZipFile(scratch / wheel.filename) as archive:
                    archive.extractall(scratch / "unpacked")
                (scratch / "unpacked").rename(get_path(cache, wheel))
    return [get_path(cache, wheel) for wheel in wheels]


def _find_missing(wheels: Sequence[Wheel], cache: Path) -> list[Wheel]:
    return [wheel for wheel in wheels if not get_path(cache, wheel).exists()]


def _download(wheels: Sequence[Wheel], directory: Path) -> None:
    """Download the wheels to a directory. pip verifies their checksums."""
    requirements = directory / "requirements.txt"
    lines = [f"{wheel.name}=={wheel.version} --hash=sha256:{wheel.sha256}\n" for wheel in wheels]
    requirements.write_text("".join(lines), encoding="ascii")
    options = [
        "--quiet",
        "--no-deps",
        "--require-hashes",
        "--only-binary=:all:",
        f"--python-version={PYTHON_SERIES}",
        *(f"--platform={platform}" for platform in WHEEL_PLATFORMS),
        f"--requirement={requirements}",
        f"--dest={directory}",
    ]
    result = subprocess.run(
        [sys.executable, "-m", "pip", "download", *options],
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    if result.returncode != 0:
        raise RuntimeBuildError(f"pip cannot download the pinned wheels: {result.stderr.strip()}")
