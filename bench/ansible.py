"""Install Ansible, which some benchmarks use as a baseline, in its own virtual environment."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

PACKAGE = "ansible-core==2.19.14"
CACHE = Path(os.environ.get("METALK8S_LAB_CACHE") or "/var/cache/metalk8s-expand-lab")


def ensure_program(name: str) -> Path:
    """Return the path of an Ansible program, installing the package if it is not cached.

    The environment is named after the Ansible and Python versions, so a change creates a new one.
    """
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    environment = CACHE / f"{PACKAGE.replace('==', '-')}-{version}"
    # Another benchmark may be installing it at the same time.
    with Path(f"{environment}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (environment / ".done").exists():
            python = [sys.executable, "-m", "venv", "--clear", str(environment)]
            pip = [str(environment / "bin" / "pip"), "install", "--quiet", PACKAGE]
            for command in (python, pip):
                subprocess.run(command, check=True, timeout=600)
            (environment / ".done").touch()
    return environment / "bin" / name
