"""Inspect and export the git commit that a release is built from."""

from __future__ import annotations

import io
import os
import stat
import subprocess
import tarfile
from pathlib import Path

from release.errors import ReleaseError

MAX_LISTED_FILES = 5
# GIT_* variables, which git sets for hooks, would point our commands at another repository.
_ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}


def find_problems(root: Path, tag: str) -> list[str]:
    """Return the reasons why the checked-out commit cannot be released under this tag."""
    problems = []
    status_lines = _run_git(root, "status", "--porcelain").decode().splitlines()
    if status_lines:
        # Each line has two status letters and a space before the path.
        listing = ", ".join(line[3:] for line in status_lines[:MAX_LISTED_FILES])
        if len(status_lines) > MAX_LISTED_FILES:
            listing += f" and {len(status_lines) - MAX_LISTED_FILES} others"
        problems.append(
            f"the working tree has {len(status_lines)} files with uncommitted changes: {listing};"
            " commit or remove them"
        )

    if _run_git(root, "tag", "--list", tag):
        tagged_commit = _run_git(root, "rev-parse", f"{tag}^{{commit}}").decode().strip()
        head_commit = _run_git(root, "rev-parse", "HEAD").decode().strip()
        if tagged_commit != head_commit:
            problems.append(
                f"the tag {tag} points to {tagged_commit[:12]}, but HEAD is {head_commit[:12]}:"
                f" check out {tag}, or raise __version__"
            )
    return problems


def read_timestamp(root: Path) -> int:
    """Return the commit time as a Unix timestamp."""
    return int(_run_git(root, "log", "-1", "--format=%ct"))


def export(root: Path, target: Path) -> None:
    """Write the commit's files to a new directory.

    File modes end up in the wheel, so they must not depend on the umask or on git's configuration.
    """
    tar_data = _run_git(root, "archive", "--format=tar", "HEAD")
    with tarfile.open(fileobj=io.BytesIO(tar_data)) as tar:
        for member in tar:
            file = tar.extractfile(member)
            if file is None:
                continue
            path = target / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.read())
            path.chmod(0o755 if member.mode & stat.S_IXUSR else 0o644)


def _run_git(root: Path, *arguments: str) -> bytes:
    result = subprocess.run(
        ["git", "-C", str(root), *arguments], capture_output=True, check=False, env=_ENVIRONMENT
    )
    if result.returncode != 0:
        message = result.stderr.decode(errors="replace").strip()
        raise ReleaseError(f"git {arguments[0]} in {root} failed: {message}")
    return result.stdout
