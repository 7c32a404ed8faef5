"""Temporary git repositories in which the tests run `make release` as a maintainer would."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from bundle import build
from tests.once import once

ROOT = Path(__file__).resolve().parents[3]
VERSION = build.read_version(ROOT)
DAY = "2026-03-04"
ARCHIVE_3002 = f"metalk8s-expand-{VERSION}-salt3002.tar.gz"


@dataclass(frozen=True)
class Repository:
    """A git repository whose commits are all dated ``DAY``."""

    root: Path

    @property
    def dist(self) -> Path:
        return self.root / "dist" / VERSION

    def run(
        self, *command: str, umask: int = 0o022, **variables: str
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in the repository, without the variables of a calling make or git."""
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("MAKE", "MFLAGS", "GIT_", "PYTHON", "INSTALLED"))
        }
        identity = {"GIT_AUTHOR_NAME": "a", "GIT_AUTHOR_EMAIL": "a@example.org"}
        identity |= {name.replace("AUTHOR", "COMMITTER"): value for name, value in identity.items()}
        dates = dict.fromkeys(("GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"), f"{DAY}T05:06:07Z")
        return subprocess.run(
            command,
            cwd=self.root,
            env=inherited | identity | dates | {"GIT_CONFIG_GLOBAL": "/dev/null"} | variables,
            umask=umask,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )

    def commit(self) -> None:
        for command in (("init", "--quiet"), ("add", "--all"), ("commit", "--quiet", "-m", "all")):
            result = self.run("git", *command)
            assert result.returncode == 0, result.stderr

    def release(self, umask: int = 0o022, **variables: str) -> str:
        result = self.run("make", "--no-print-directory", "release", umask=umask, **variables)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


def copy_working_tree(directory: Path) -> Repository:
    """Copy this working tree, except ignored files, and prepare its changelog for a release."""
    listing = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        check=True,
        capture_output=True,
        text=True,
    )
    for name in listing.stdout.rstrip("\0").split("\0"):
        # A file may be deleted and not yet committed.
        if (ROOT / name).is_file():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, directory / name)
    changelog = directory / "CHANGELOG.md"
    text = changelog.read_text(encoding="utf-8")
    heading = f"## [{VERSION}] - {DAY}"
    # Unreleased entries and those of the version become one section.
    title, *sections = re.split(rf"## \[(?:Unreleased|{re.escape(VERSION)})\].*", text)
    text = title + heading + "".join(sections)
    changelog.write_text(text, encoding="utf-8")
    return Repository(directory)


def _build_release(directory: Path) -> None:
    repository = copy_working_tree(directory)
    repository.commit()
    repository.release(umask=0o022, PYTHONHASHSEED="1")


@pytest.fixture(scope="session")
def released(tmp_path_factory: pytest.TempPathFactory) -> Repository:
    """Return a repository with a finished release. It is shared, so tests must not modify it."""
    return Repository(once(tmp_path_factory, "released", _build_release))


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    """Return a small repository with one committed file."""
    (tmp_path / "file").write_text("text\n")
    repository = Repository(tmp_path)
    repository.commit()
    return repository
