"""Build a release from the checked-out commit: ``python -m release [DIRECTORY]``.

The files go to ``dist/VERSION``, and the same commit always produces the same bytes. Nothing
else changes, except for the cache of downloads: the command neither creates a tag nor uploads
anything.
"""

from __future__ import annotations

import argparse
import dataclasses
import shutil
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from packaging.requirements import Requirement

from bundle import build as bundle
from bundle import build_3002
from release import changelog, commit, sbom, wheel
from release.errors import ReleaseError
from runtime import pins
from runtime.errors import RuntimeBuildError

ROOT = Path(__file__).resolve().parents[2]
CHECKSUMS_FILE = "SHA256SUMS"
# The only requirement that the archive for Salt 3002 does not include.
SALT_3002 = "salt==3002.*"


def build_release(root: Path, dist: Path) -> Path:
    """Build all files of the release under ``dist``, and return their directory."""
    version = bundle.read_version(root)
    changelog_text = (root / "CHANGELOG.md").read_text(encoding="utf-8")
    problems = commit.find_problems(root, f"v{version}")
    problems += changelog.find_problems(changelog_text, version)
    if problems:
        raise ReleaseError(*problems)

    # Build under another name, so that an interrupted release is not mistaken for a complete one.
    staging = dist / f".{version}.unfinished"
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(parents=True)
    _build_artifacts(root, version, staging)
    notes = changelog.render_notes(changelog_text, bundle.NAME, version)
    (staging / "RELEASE_NOTES.md").write_text(notes, encoding="utf-8")
    _write_checksums(staging)

    release_directory = dist / version
    shutil.rmtree(release_directory, ignore_errors=True)
    return staging.rename(release_directory)


def _build_artifacts(root: Path, version: str, directory: Path) -> None:
    """Write the archives, the wheel, their bills of materials and the Containerfile."""
    timestamp = commit.read_timestamp(root)
    with tempfile.TemporaryDirectory(prefix="metalk8s-expand-release-") as temporary_directory:
        # Build from an export, because the working tree may contain files that git ignores.
        source = Path(temporary_directory) / "source"
        commit.export(root, source)
        archive_files = bundle.collect_files(source)
        archive_path = bundle.write_archive(source, archive_files, directory)
        try:
            files_3002 = build_3002.collect_files(source)
        except RuntimeBuildError as error:
            raise ReleaseError(str(error)) from error
        path_3002 = bundle.write_archive(source, files_3002, directory, build_3002.VARIANT)
        shutil.copy(source / "packaging/release/Containerfile", directory)
        wheel_path = wheel.build(source, directory, timestamp)

    wheel_files = wheel.read_files(wheel_path)
    metadata = wheel.parse_metadata(wheel_files)
    problems = wheel.find_metadata_problems(metadata, version)
    if problems:
        raise ReleaseError(*problems)

    requirements = metadata.requires_dist or []
    project = sbom.Project(
        name=bundle.NAME,
        version=version,
        summary=metadata.summary or "",
        license=metadata.license or "",
        # A requirement with a marker belongs to an extra, such as "tests".
        requirements=[requirement for requirement in requirements if not requirement.marker],
    )
    _write_sbom(project, wheel_path, wheel_files, timestamp)
    _write_sbom(project, archive_path, bundle.add_checksums(archive_files), timestamp)
    _write_sbom_3002(project, path_3002, bundle.add_checksums(files_3002), timestamp)


def _write_sbom_3002(
    project: sbom.Project, artifact: Path, files: Mapping[str, bytes], timestamp: int
) -> None:
    """Write the SBOM of the archive for Salt 3002, which lists its runtime by package.

    The runtime's thousands of files are not repeated: the archive's SHA256SUMS has their digests.
    """
    project = dataclasses.replace(
        project,
        requirements=[Requirement(SALT_3002)],
        included_packages=(*pins.CONDA_PACKAGES, *pins.WHEELS),
    )
    prefix = f"{build_3002.RUNTIME_DIRECTORY}/"
    own_files = {path: data for path, data in files.items() if not path.startswith(prefix)}
    _write_sbom(project, artifact, own_files, timestamp)


def _write_sbom(
    project: sbom.Project, artifact: Path, files: Mapping[str, bytes], timestamp: int
) -> None:
    document = sbom.render(project, artifact.read_bytes(), files, timestamp)
    artifact.with_name(f"{artifact.name}.cdx.json").write_text(document, encoding="utf-8")


def _write_checksums(directory: Path) -> None:
    files = {path.name: path.read_bytes() for path in directory.iterdir()}
    (directory / CHECKSUMS_FILE).write_text(bundle.format_checksums(files), encoding="ascii")


def main(argv: Sequence[str]) -> int:
    """Build the release and list its files, or print why it cannot be built."""
    parser = argparse.ArgumentParser(prog="python -m release", description=__doc__)
    parser.add_argument("directory", nargs="?", type=Path, default=ROOT / "dist")
    arguments = parser.parse_args(argv)
    try:
        release_directory = build_release(ROOT, arguments.directory)
    except ReleaseError as error:
        for problem in error.problems:
            print(f"release: {problem}", file=sys.stderr)
        return 1
    print(release_directory)
    print((release_directory / CHECKSUMS_FILE).read_text(encoding="ascii"), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
