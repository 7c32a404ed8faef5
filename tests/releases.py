"""Earlier releases: their source from the Git history, and their recorded contracts."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.extension import ROOT

# The commit of each release that introduced a stored format, oldest first.
COMMITS = {
    # Both call themselves 0.1.0. One precedes that release, and the other follows it.
    "0.1.0-pre": "211ce0a",
    "0.1.0-post": "b8444001",
    "0.2.0": "6f47812a",
    "0.3.0": "9143b68a",
    "0.4.0": "604795ca",
    "0.5.0": "6518b02c",
    "0.6.0": "ce64a157",
    "0.7.0": "c85bafb2",
}
VERSIONS = tuple(COMMITS)
FIRST, *_, LATEST = VERSIONS
# One directory for each release, with what it stored. The newest also has its interface.
CONTRACTS = ROOT / "tests" / "contract"


def load_interface(name: str) -> Any:
    """Return a file of the newest release's interface record."""
    return json.loads((CONTRACTS / LATEST / name).read_text())


def lay_out(directory: Path, version: str) -> Path:
    """Write the source of a release to a directory, and return the archive that it builds."""
    commit = COMMITS[version]
    source = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if source.returncode:
        pytest.skip(f"this clone does not have the commit {commit}")
    subprocess.run(["tar", "x", "-C", str(directory)], input=source.stdout, check=True)
    [program] = [*directory.glob("bundle/build.py"), *directory.glob("packaging/bundle/build.py")]
    build = [sys.executable, str(program), str(directory / "dist")]
    environment = {**os.environ, "PYTHONPATH": str(program.parents[1])}
    subprocess.run(build, cwd=directory, env=environment, check=True)
    [archive] = (directory / "dist").glob("*.tar.gz")
    return archive
