"""Install the lab's own tools from PyPI into the cache, without touching the machine's Python."""

from __future__ import annotations

import sys
import threading
from dataclasses import dataclass
from pathlib import Path

from metalk8s_lab.builders.cache import digest, get_or_build
from metalk8s_lab.command import run, succeeds
from metalk8s_lab.hosts import machine
from metalk8s_lab.registries import PYPI, explain_download_errors
from metalk8s_lab.settings import Settings

# Wheels are installed in parallel, but two runs of apt-get update cannot overlap.
_PIP_SETUP_LOCK = threading.Lock()


@dataclass(frozen=True)
class Wheel:
    """A PyPI package without dependencies, pinned to one version and its checksums."""

    name: str
    version: str
    # The SHA-256 of its wheel for each supported architecture.
    checksums: tuple[str, ...]


def install(settings: Settings, wheel: Wheel) -> Path:
    """Return the directory with the unpacked wheel; download it if it is not in the cache."""
    path = settings.cache / "tools" / f"{wheel.name}-{digest(wheel.version, wheel.checksums)}"
    description = f"downloading {wheel.name} {wheel.version} from PyPI"
    return get_or_build(path, description, lambda directory: _run_pip(wheel, directory))


def _run_pip(wheel: Wheel, directory: Path) -> None:
    # pip accepts checksums only in a requirements file.
    requirements = directory / "requirements.txt"
    hashes = " ".join(f"--hash=sha256:{checksum}" for checksum in wheel.checksums)
    requirements.write_text(f"{wheel.name}=={wheel.version} {hashes}\n")
    pip = [_find_python_with_pip(), "-m", "pip", "install", "--quiet"]
    options = ["--no-deps", "--no-compile", "--only-binary=:all:", "--require-hashes"]
    with explain_download_errors(f"{wheel.name} {wheel.version}", PYPI):
        run([*pip, *options, "--target", directory, "--requirement", requirements], timeout=900)


def _find_python_with_pip() -> str:
    """Return this Python if it has pip. Otherwise install Debian's pip and return its Python."""
    with _PIP_SETUP_LOCK:
        if succeeds([sys.executable, "-m", "pip", "--version"], timeout=120):
            return sys.executable
        machine.apt_install(["python3-pip"])
    return "/usr/bin/python3"
