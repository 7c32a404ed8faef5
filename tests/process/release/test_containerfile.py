"""Test the Containerfile: its instructions, the files it copies, and its RUN command offline."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.release.conftest import ROOT, Repository

CONTAINERFILE = ROOT / "packaging/release/Containerfile"
WHEEL_DIR = "/usr/share/metalk8s-expand"


def parse_instructions() -> Iterator[tuple[str, str]]:
    """Yield the name and arguments of each instruction, with continuation lines joined."""
    lines = [
        line for line in CONTAINERFILE.read_text(encoding="utf-8").splitlines() if line[:1] != "#"
    ]
    for line in re.sub(r"\\\n\s*", "", "\n".join(lines)).splitlines():
        if line:
            name, _, text = line.partition(" ")
            yield name, text


def test_containerfile_adds_one_layer_of_files_and_one_command_to_base() -> None:
    names = [name for name, _ in parse_instructions()]
    assert names == ["ARG", "FROM", "ARG", "LABEL", "COPY", "RUN"]
    # Entry point, user and environment are inherited from MetalK8s's image.
    assert dict(parse_instructions())["FROM"] == "${BASE}"


def test_containerfile_states_no_version() -> None:
    assert not re.search(r"\d+\.\d+\.\d+", CONTAINERFILE.read_text(encoding="utf-8"))


def test_containerfile_passes_hadolint(released: Repository) -> None:
    commands = released.run("make", "--just-print", "--always-make", "release").stdout
    [python] = re.findall(r"^PYTHONPATH=packaging (\S+)/python -m release$", commands, re.MULTILINE)
    result = released.run(f"{python}/hadolint", str(CONTAINERFILE))
    assert (result.returncode, result.stdout) == (0, "")


def test_sources_of_containerfile_are_in_release(released: Repository) -> None:
    copied = [text.split() for name, text in parse_instructions() if name == "COPY"]
    assert [target for *_, target in copied] == [f"{WHEEL_DIR}/"]
    for *sources, _ in copied:
        assert all(len(list(released.dist.glob(source))) == 1 for source in sources)
    assert (released.dist / "Containerfile").read_bytes() == CONTAINERFILE.read_bytes()


@pytest.fixture
def python(tmp_path: Path) -> Path:
    """Return a Python with pip, Salt and the Kubernetes client, without this extension."""
    venv_dir = tmp_path / "image"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(venv_dir)], check=True)
    [site] = (venv_dir / "lib").glob("python3*/site-packages")
    (site / "salt.pth").write_text(f"{sysconfig.get_path('purelib')}\n")
    return venv_dir / "bin/python3"


def run(python: Path, tmp_path: Path) -> subprocess.CompletedProcess[str]:
    """Execute the RUN instruction as an image build does, without a network."""
    [command] = [text for name, text in parse_instructions() if name == "RUN"]
    return subprocess.run(
        ["unshare", "--net", "/bin/sh", "-c", command.replace(WHEEL_DIR, str(tmp_path / "share"))],
        env={"PATH": "/usr/bin:/bin", "PYTHON": str(python), "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )


def test_command_of_containerfile_installs_extension_that_salt_loads(
    released: Repository, python: Path, tmp_path: Path
) -> None:
    (tmp_path / "share").mkdir()
    [wheel] = released.dist.glob("*.whl")
    shutil.copy(wheel, tmp_path / "share")
    result = run(python, tmp_path)
    assert result.returncode == 0, result.stdout + result.stderr
    [library] = python.parent.parent.glob("lib/python3*/site-packages/metalk8s_expand")
    assert (library / "loader.py").is_file()


def test_command_of_containerfile_fails_without_wheel(python: Path, tmp_path: Path) -> None:
    result = run(python, tmp_path)
    assert result.returncode != 0
