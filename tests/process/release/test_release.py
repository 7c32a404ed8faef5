"""Test the files that `make release` builds, and that they are reproducible."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import tarfile
import time
import zipfile
from pathlib import Path
from typing import Any

import pytest

from bundle import build, dual_plugins
from tests.process.release.conftest import ARCHIVE_3002, DAY, VERSION, Repository, copy_working_tree

WHEEL = f"metalk8s_expand-{VERSION}-py3-none-any.whl"
ARCHIVE = f"metalk8s-expand-{VERSION}.tar.gz"
ARTIFACTS = (WHEEL, ARCHIVE)


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def read_directory(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def read_artifact(artifact: Path) -> dict[str, bytes]:
    """Return the files of a wheel or of an archive."""
    if artifact.suffix == ".whl":
        with zipfile.ZipFile(artifact) as wheel:
            return {name: wheel.read(name) for name in wheel.namelist()}
    files = {}
    with tarfile.open(artifact) as tar:
        for member in tar:
            file = tar.extractfile(member)
            assert file is not None
            files[member.name.partition("/")[2]] = file.read()
    return files


def read_sbom(released: Repository, artifact: str) -> dict[str, Any]:
    text = (released.dist / f"{artifact}.cdx.json").read_text(encoding="utf-8")
    sbom: dict[str, Any] = json.loads(text)
    return sbom


def test_release_has_the_expected_files(released: Repository) -> None:
    assert set(read_directory(released.dist)) == {
        *ARTIFACTS, f"{ARCHIVE}.sha256", *(f"{name}.cdx.json" for name in ARTIFACTS),
        ARCHIVE_3002, f"{ARCHIVE_3002}.sha256", f"{ARCHIVE_3002}.cdx.json",
        "Containerfile", "RELEASE_NOTES.md", "SHA256SUMS",
    }  # fmt: skip
    assert [path.name for path in released.dist.parent.iterdir()] == [VERSION]


def test_release_lists_digest_of_every_other_file(released: Repository) -> None:
    files = read_directory(released.dist)
    lines = files.pop("SHA256SUMS").decode().splitlines()
    assert {name: sum_ for sum_, _, name in (line.partition("  ") for line in lines)} == {
        name: digest(data) for name, data in files.items()
    }


def test_same_commit_gives_same_bytes(released: Repository, tmp_path: Path) -> None:
    again = copy_working_tree(tmp_path / "other place")
    for path in again.root.rglob("*"):
        os.utime(path, (time.time() - 86400, time.time() - 86400))
    again.commit()
    again.release(umask=0o077, PYTHONHASHSEED="2", TZ="Pacific/Auckland", SOURCE_DATE_EPOCH="1")
    assert {name: digest(data) for name, data in read_directory(again.dist).items()} == {
        name: digest(data) for name, data in read_directory(released.dist).items()
    }


def test_archive_is_identical_to_make_bundle(released: Repository) -> None:
    root = released.root
    expected = build.pack_archive(root, build.collect_files(root))
    assert (released.dist / ARCHIVE).read_bytes() == expected


def test_wheel_has_time_of_commit_and_modes_without_umask(released: Repository) -> None:
    with zipfile.ZipFile(released.dist / WHEEL) as wheel:
        # A wheel has no time zone, and its seconds are even.
        assert {info.date_time for info in wheel.infolist()} == {(2026, 3, 4, 5, 6, 6)}
        modes = {info.external_attr >> 16 & 0o777 for info in wheel.infolist()}
        assert modes <= {0o644, 0o664, 0o755}


def test_notes_are_the_changelog_section(released: Repository) -> None:
    notes = (released.dist / "RELEASE_NOTES.md").read_text(encoding="utf-8")
    assert notes.startswith(f"# metalk8s-expand {VERSION}\n\nReleased on {DAY}.\n")
    history = (released.root / "CHANGELOG.md").read_text(encoding="utf-8")
    assert notes.rpartition(f"{DAY}.\n\n")[2].strip() in history
    assert "## [" not in notes


@pytest.mark.parametrize("artifact", [*ARTIFACTS, ARCHIVE_3002])
def test_sbom_names_artifact_with_version_license_and_digest(
    released: Repository, artifact: str
) -> None:
    sbom = read_sbom(released, artifact)
    assert (sbom["bomFormat"], sbom["specVersion"]) == ("CycloneDX", "1.6")
    assert sbom["metadata"]["timestamp"] == f"{DAY}T05:06:07+00:00"
    product = sbom["metadata"]["component"]
    assert (product["name"], product["version"]) == ("metalk8s-expand", VERSION)
    assert product["licenses"] == [{"expression": "Apache-2.0"}]
    sha256 = digest((released.dist / artifact).read_bytes())
    assert product["hashes"] == [{"alg": "SHA-256", "content": sha256}]


@pytest.mark.parametrize("artifact", ARTIFACTS)
def test_sbom_lists_every_file_with_digest(released: Repository, artifact: str) -> None:
    listed = {
        component["name"]: component["hashes"][0]["content"]
        for component in read_sbom(released, artifact)["components"]
        if component["type"] == "file"
    }
    files = read_artifact(released.dist / artifact)
    assert listed == {name: digest(data) for name, data in files.items()}


@pytest.mark.parametrize("artifact", ARTIFACTS)
def test_sbom_names_dependencies_as_ranges(released: Repository, artifact: str) -> None:
    sbom = read_sbom(released, artifact)
    requirements = {
        component["name"]: component["properties"][0]["value"]
        for component in sbom["components"]
        if component["type"] == "library"
    }
    assert requirements == {
        "salt": "salt!=3007.0,!=3007.1,!=3007.2,!=3007.3,<3009,>=3006.12",
        "pyyaml": "pyyaml",
        "kubernetes": "kubernetes",
    }
    [edges] = [entry["dependsOn"] for entry in sbom["dependencies"] if "dependsOn" in entry]
    assert edges == [f"requirement:{name}" for name in sorted(requirements)]
    # None of them is component of the artifact, so none has the version of one.
    assert all("version" not in component for component in sbom["components"])


def test_archive_3002_adds_to_the_plain_archive(released: Repository) -> None:
    plain = read_artifact(released.dist / ARCHIVE)
    del plain["SHA256SUMS"]
    extended = read_artifact(released.dist / ARCHIVE_3002)
    assert plain.keys() < extended.keys()
    for path, source in plain.items() - extended.items():
        assert dual_plugins.PLUGIN_PATTERN.fullmatch(path)
        assert f"_NEW = {source!r}".encode() in extended[path].splitlines()


def test_sbom_3002_lists_interpreter_and_each_library(released: Repository) -> None:
    components = read_sbom(released, ARCHIVE_3002)["components"]
    included = [component for component in components if "version" in component]
    files = read_artifact(released.dist / ARCHIVE_3002)
    # A wheel's metadata is in NAME-VERSION.dist-info.
    wheels = {
        Path(path).parent.stem.lower() for path in files if path.endswith(".dist-info/METADATA")
    }
    assert wheels == {
        f"{component['name'].replace('-', '_')}-{component['version']}"
        for component in included
        if component["purl"].startswith("pkg:pypi/")
    }
    conda_names = {each["name"] for each in included if each["purl"].startswith("pkg:conda/")}
    assert conda_names == {"python", "openssl", "libffi", "libzlib"}
    assert all(component["licenses"][0]["expression"] for component in included)
    listed_files = {component["name"] for component in components if component["type"] == "file"}
    assert listed_files == {path for path in files if not path.startswith("python/")}


def test_release_of_changed_tree_is_rejected(released: Repository, tmp_path: Path) -> None:
    changed = Repository(tmp_path / "changed")
    shutil.copytree(released.root, changed.root, ignore=shutil.ignore_patterns("__pycache__"))
    (changed.root / "README.md").write_text("changed\n")
    changelog = changed.root / "CHANGELOG.md"
    changelog.write_text(changelog.read_text().replace(f"[{VERSION}]", "[Unreleased]"))
    before = read_directory(changed.dist)
    result = changed.run("make", "--no-print-directory", "release")
    assert result.returncode == 2
    assert (
        "the working tree has 2 files with uncommitted changes: CHANGELOG.md, README.md"
        in result.stderr
    )
    assert f"CHANGELOG.md has no section [{VERSION}]" in result.stderr
    assert "Traceback" not in result.stderr
    assert read_directory(changed.dist) == before
