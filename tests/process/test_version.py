"""The version is defined in one place, and the documentation agrees with it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import metalk8s_expand

ROOT = Path(__file__).resolve().parents[2]
VERSION = metalk8s_expand.__version__
HOME = "salt/_utils/metalk8s_expand/__init__.py"
STATEMENT = re.compile(r"^\s*_*(?:version|release)_* *[=:] *[\"']?\d+\.\d+", re.MULTILINE)
SHOWN = re.compile(r"metalk8s[-_]expand-(\d+\.\d+\.\d+)")


def texts(*paths: str) -> dict[str, str]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", *paths],
        cwd=ROOT,
        check=True,
        capture_output=True,
        text=True,
    )
    return {name: (ROOT / name).read_text(encoding="utf-8") for name in listed.stdout.splitlines()}


def test_version_is_defined_only_in_the_library() -> None:
    sources = texts("*.cfg", "*.toml", "packaging", "docs/*.py", "salt/_utils")
    assert [name for name, text in sources.items() if STATEMENT.search(text)] == [HOME]


def test_docs_show_archive_of_this_version() -> None:
    outdated = {
        f"{name}: {version}"
        for name, text in texts("*.md", "docs", ":!*.png").items()
        for version in SHOWN.findall(text)
        if version != VERSION
    }
    assert outdated == set(), "docs/dev/release.md has the command that changes them"


def test_changelog_starts_with_this_version_or_unreleased() -> None:
    text = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert re.findall(r"^## \[([^]]+)\]", text, re.MULTILINE)[0] in (VERSION, "Unreleased")
