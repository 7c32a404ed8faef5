"""Download wheels with pip."""

from __future__ import annotations

import dataclasses
import hashlib
import os
import zipfile
from pathlib import Path

import pytest

from runtime import wheels
from runtime.errors import RuntimeBuildError
from runtime.packages import Wheel
from tests.unit.runtime import test_downloads as unit_tests

# Fixtures shared with the unit tests.
registry = unit_tests.registry


def publish_wheel(registry: Path) -> Wheel:
    path = registry / "an_example-1.0-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("example.py", "")
        metadata = "Metadata-Version: 2.1\nName: an-example\nVersion: 1.0\n"
        archive.writestr("an_example-1.0.dist-info/METADATA", metadata)
        archive.writestr("an_example-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\n")
    return Wheel(path.name, hashlib.sha256(path.read_bytes()).hexdigest(), "MIT")


def test_wheel_is_downloaded_once(registry: Path, tmp_path: Path) -> None:
    wheel = publish_wheel(registry)
    [directory] = wheels.fetch([wheel], tmp_path / "cache")
    assert (directory / "example.py").is_file()
    (registry / wheel.filename).unlink()
    assert wheels.fetch([wheel], tmp_path / "cache") == [directory]


def test_wheel_with_other_checksum_is_not_cached(registry: Path, tmp_path: Path) -> None:
    wheel = dataclasses.replace(publish_wheel(registry), sha256="0" * 64)
    with pytest.raises(RuntimeBuildError, match="DO NOT MATCH THE HASHES"):
        wheels.fetch([wheel], tmp_path / "cache")
    assert os.listdir(tmp_path / "cache") == ["lock"]
