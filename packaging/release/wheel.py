"""Build the wheel reproducibly, and validate its metadata."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

from packaging.metadata import ExceptionGroup, Metadata
from trove_classifiers import classifiers

from release.errors import ReleaseError

# The umask determines the modes of directories and generated files in the wheel.
_UMASK = 0o022
_BUILD_TIMEOUT_S = 300


def build(source: Path, target: Path, timestamp: int) -> Path:
    """Build a wheel in ``target`` whose files all have the given timestamp. Return its path.

    The build writes into ``source``. It uses this environment's pinned tools and no network.
    """
    environment = {
        "PATH": os.environ.get("PATH", os.defpath),
        "SOURCE_DATE_EPOCH": str(timestamp),
        # The iteration order of a set depends on the hash seed.
        "PYTHONHASHSEED": "0",
        "LC_ALL": "C.UTF-8",
        "TZ": "UTC",
    }
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation"]
    result = subprocess.run(
        [*command, "--outdir", str(target), str(source)],
        capture_output=True,
        text=True,
        timeout=_BUILD_TIMEOUT_S,
        check=False,
        env=environment,
        cwd=source,
        umask=_UMASK,
    )
    if result.returncode != 0:
        raise ReleaseError(f"building the wheel failed: {result.stdout}{result.stderr}")
    [wheel_path] = target.glob("*.whl")
    return wheel_path


def read_files(wheel_path: Path) -> dict[str, bytes]:
    """Return the content of each file in a wheel, by path."""
    with zipfile.ZipFile(wheel_path) as wheel:
        return {name: wheel.read(name) for name in wheel.namelist()}


def parse_metadata(files: dict[str, bytes]) -> Metadata:
    """Parse the METADATA file among a wheel's files. Raise ReleaseError if it is invalid."""
    [metadata_path] = [name for name in files if name.endswith(".dist-info/METADATA")]
    try:
        return Metadata.from_email(files[metadata_path], validate=True)
    except ExceptionGroup as group:
        problems = [f"the wheel's metadata is invalid: {error}" for error in group.exceptions]
        raise ReleaseError(*problems) from group


def find_metadata_problems(metadata: Metadata, version: str) -> list[str]:
    """Return the reasons why well-formed metadata is unfit for a release of this version."""
    problems = []
    for classifier in metadata.classifiers or []:
        if classifier not in classifiers:
            problems.append(f"{classifier!r} is not a PyPI classifier: fix it in setup.cfg")
    if str(metadata.version) != version:
        problems.append(f"the wheel has version {metadata.version}, but the library has {version}")
    if not metadata.license:
        problems.append("the wheel has no license: fix license in setup.cfg")
    is_markdown = (metadata.description_content_type or "").startswith("text/markdown")
    if not metadata.description or not is_markdown:
        problems.append("the wheel has no Markdown readme: fix long_description in setup.cfg")
    return problems
