"""Install Salt 3002.9 on Python 3.6, the versions of MetalK8s 128 to 133, into the tests' cache.

Tests run without a network, so run ``PYTHONPATH=packaging python -m tests.old_salt`` before them.
It prints the directory of Salt's programs.
"""

from __future__ import annotations

import fcntl
import hashlib
import shutil
import subprocess
from pathlib import Path

from runtime import cache, conda
from runtime.packages import CondaPackage

CONDA_PINS = Path(__file__).with_name("old_salt_conda.txt")
REQUIREMENTS = Path(__file__).with_name("old_salt_requirements.txt")
INSTALL_TIMEOUT_S = 900


def get_prefix() -> Path:
    """Return the directory of the installation. Its name changes with the pinned versions."""
    digest = hashlib.sha256(CONDA_PINS.read_bytes() + REQUIREMENTS.read_bytes()).hexdigest()
    return cache.find_directory().with_name(f"salt-3002-{digest[:12]}")


def is_installed() -> bool:
    return (get_prefix() / ".done").exists()


def find_programs() -> Path:
    """Return the directory of ``salt-run`` and ``python3.6``. Install them if they are missing."""
    prefix = get_prefix()
    if not is_installed():
        prefix.parent.mkdir(parents=True, exist_ok=True)
        with prefix.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            # Another checkout may have installed it while this one waited for the lock.
            if not is_installed():
                _install(prefix)
    return prefix / "bin"


def _install(prefix: Path) -> None:
    shutil.rmtree(prefix, ignore_errors=True)
    conda.unpack(_read_conda_pins(), prefix, cache.find_directory())
    # Packages for any Python, such as pip, leave it to conda to move their files.
    shutil.copytree(
        prefix / "site-packages", prefix / "lib/python3.6/site-packages", dirs_exist_ok=True
    )
    shutil.rmtree(prefix / "site-packages")
    pip = [str(prefix / "bin/python3.6"), "-I", "-m", "pip", "install", "--quiet"]
    options = ["--no-deps", "--no-warn-script-location", f"--requirement={REQUIREMENTS}"]
    subprocess.run([*pip, *options], check=True, timeout=INSTALL_TIMEOUT_S)
    # Last, so that an installation that was cut off is repeated.
    (prefix / ".done").touch()


def _read_conda_pins() -> list[CondaPackage]:
    packages = []
    for line in CONDA_PINS.read_text().splitlines():
        if not line.startswith("#"):
            path, sha256 = line.split()
            subdirectory, filename = path.split("/")
            # These packages are never distributed, so no SBOM needs their licenses.
            packages.append(CondaPackage(filename, sha256, "NOASSERTION", subdirectory))
    return packages


if __name__ == "__main__":
    print(find_programs())
