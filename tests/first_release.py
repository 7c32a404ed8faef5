"""The first release, from the history of this clone: its tree and its archive."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.extension import ROOT

COMMIT = "211ce0a"


def lay_out(directory: Path, commit: str = COMMIT) -> Path:
    """Write the tree of the release, and return the archive that its own program builds."""
    found = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if found.returncode:
        pytest.skip("this clone has not the commit of the first release")
    subprocess.run(["tar", "x", "-C", str(directory)], input=found.stdout, check=True)
    [program] = [*directory.glob("bundle/build.py"), *directory.glob("packaging/bundle/build.py")]
    build = [sys.executable, str(program), str(directory / "dist")]
    subprocess.run(build, cwd=directory, check=True)
    [archive] = (directory / "dist").glob("*.tar.gz")
    return archive
