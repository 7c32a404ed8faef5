"""Test the archive's ``install`` command as a real process, on Python 3.6 if it is available."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from bundle import build
from installer import paths
from tests import old_python
from tests.fakes.salt_container import FakeSaltContainer

PYTHON = old_python.python_3_6() or Path(sys.executable)
SOURCES = {
    name: data
    for name, data in build.collect_files(build.ROOT).items()
    if name == "install" or name.startswith("installer/")
}
# Lists one container, in which every command prints the versions of an old master.
CRICTL = """#!/bin/sh
if [ "$1" = ps ]; then echo c1; else printf 'Salt: 3002.9\\nPython: 3.6.8\\n'; fi
"""

requires_root = pytest.mark.skipif(os.geteuid() != 0, reason="the installer requires root")


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    """Return the directory of an extracted archive that contains no Salt tree."""
    directory = tmp_path / "archive"
    files = {**SOURCES, "VERSION": b"0.1.0\n", paths.LAUNCHER: b"", paths.COMPLETION: b""}
    for name, data in build.add_checksums(files).items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    return directory


def run_installer(archive: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run ``install`` against a fake bootstrap host whose master is too old."""
    host = FakeSaltContainer(archive.with_name("host"))
    host.write("/bin/crictl", CRICTL)
    host.path("/bin/crictl").chmod(0o755)
    return subprocess.run(
        [PYTHON, "-I", "-B", archive / "install", "--root", host.root, *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={"PATH": str(host.path("/bin")), "LC_ALL": "C"},
    )


def assert_rejected(result: subprocess.CompletedProcess[str], cause: str) -> None:
    assert result.returncode == 3, result.stderr
    assert result.stdout == ""
    assert cause in result.stderr
    assert "Traceback" not in result.stderr


def test_sources_use_only_python_3_6() -> None:
    newer_features = (
        r"capture_output|text=|missing_ok|dirs_exist_ok|removeprefix|removesuffix|dataclass"
        r"|fromisoformat|from __future__|isascii|math\.prod|time_ns|functools\.cache|nullcontext"
        r"|shlex\.join|TypedDict|Literal|Final|Protocol|zoneinfo|tomllib|graphlib|ExitStack\(\)\.enter"
    )
    for name, data in SOURCES.items():
        ast.parse(data, name, feature_version=(3, 6))
        assert re.findall(newer_features, data.decode()) == [], name


def test_shell_header_finds_python(archive: Path) -> None:
    result = subprocess.run(
        ["/bin/sh", archive / "install", "--help"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={"PATH": "/usr/bin:/bin"},
    )
    assert result.returncode == 0, result.stderr
    assert "--uninstall" in result.stdout
    assert list(archive.rglob("__pycache__")) == []


@requires_root
def test_installer_queries_the_master(archive: Path) -> None:
    assert_rejected(run_installer(archive), "the master has Salt 3002.9")


@pytest.mark.parametrize("name", ["SHA256SUMS", "installer/__init__.py", "installer/sync.py"])
def test_missing_installer_file_is_reported(archive: Path, name: str) -> None:
    (archive / name).unlink()
    assert_rejected(run_installer(archive), f"incomplete or damaged: {name}")


@pytest.mark.parametrize("content", [b"", b"def (", b"\0\xff"])
@pytest.mark.parametrize("name", ["SHA256SUMS", "installer/cli.py"])
def test_damaged_installer_file_is_reported(archive: Path, name: str, content: bytes) -> None:
    (archive / name).write_bytes(content)
    assert_rejected(run_installer(archive), f"incomplete or damaged: {name}")


@requires_root
@pytest.mark.parametrize("name", [paths.LAUNCHER, paths.COMPLETION])
def test_command_without_a_checksum_is_reported(archive: Path, name: str) -> None:
    checksums = archive / "SHA256SUMS"
    checksums.write_text(re.sub(rf".*  {name}\n", "", checksums.read_text()))
    assert_rejected(run_installer(archive), f"incomplete or damaged: {name}")


def test_missing_module_is_reported_even_if_checksums_are_truncated(archive: Path) -> None:
    checksums = archive / "SHA256SUMS"
    first_lines = checksums.read_text().splitlines(keepends=True)[:4]
    checksums.write_text("".join(first_lines))
    (archive / "installer/sync.py").unlink()
    assert_rejected(run_installer(archive), "incomplete or damaged")


@requires_root
def test_uninstall_needs_only_the_installer(archive: Path) -> None:
    (archive / "VERSION").unlink()
    result = run_installer(archive, "--uninstall")
    assert result.returncode == 0, result.stderr


def test_stray_file_does_not_shadow_the_standard_library(archive: Path) -> None:
    (archive / "argparse.py").write_text("raise SystemExit(42)\n")
    assert run_installer(archive, "--help").returncode == 0
