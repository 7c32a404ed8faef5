"""Find Python 3.6, the oldest that a host may have: it is the platform-python of Rocky 8."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from tests import old_salt


def python_3_6() -> Path | None:
    """Return a Python 3.6 from the tests' cache, from pyenv or on PATH, or None."""
    if old_salt.is_installed():
        return old_salt.find_programs() / "python3.6"
    on_path = shutil.which("python3.6")
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    candidates = [
        *pyenv.glob("versions/3.6.*/bin/python3.6"),
        *([Path(on_path)] if on_path else []),
    ]
    return candidates[0].resolve() if candidates else None
