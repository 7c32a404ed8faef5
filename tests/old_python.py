"""Find the Pythons that a host may have. The oldest is 3.6, the platform-python of Rocky 8."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from tests import old_salt

PYENV = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")


def list_interpreters() -> list[str]:
    """Return this Python, every version that pyenv has, and the system's."""
    others = [*sorted(PYENV.glob("versions/3.*/bin/python3")), Path("/usr/bin/python3")]
    return [sys.executable, *(str(path) for path in others if path.exists())]


def python_3_6() -> Path | None:
    """Return a Python 3.6 from the tests' cache, from pyenv or on PATH, or None."""
    if old_salt.is_installed():
        return old_salt.find_programs() / "python3.6"
    on_path = shutil.which("python3.6")
    candidates = [
        *PYENV.glob("versions/3.6.*/bin/python3.6"),
        *([Path(on_path)] if on_path else []),
    ]
    return candidates[0].resolve() if candidates else None
