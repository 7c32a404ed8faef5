"""Test downloading and caching pinned packages, with local directories as registries."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import http.server
import io
import os
import subprocess
import sys
import tarfile
import threading
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from runtime import conda, wheels
from runtime.errors import RuntimeBuildError
from runtime.packages import CondaPackage, Wheel
from tests.extension import ROOT
from tests.fakes import exit_crash


@pytest.fixture
def registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield the only directory in which conda packages and wheels are looked up."""
    directory = tmp_path / "channel/linux-64"
    directory.mkdir(parents=True)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(directory))
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(tmp_path))
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        monkeypatch.setenv("CONDA_FORGE_MIRROR", f"http://127.0.0.1:{server.server_port}/channel")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield directory
        server.shutdown()


def publish_conda_package(registry: Path, name: str) -> CondaPackage:
    path = registry / f"{name}-1.0-0.tar.bz2"
    with tarfile.open(path, "w:bz2") as tar:
        for member_name in (f"bin/{name}", "info/index.json"):
            member = tarfile.TarInfo(member_name)
            member.size = 2
            tar.addfile(member, io.BytesIO(b"{}"))
    return CondaPackage(path.name, hashlib.sha256(path.read_bytes()).hexdigest(), "MIT")


def test_conda_packages_are_merged_and_downloaded_once(registry: Path, tmp_path: Path) -> None:
    packages = [publish_conda_package(registry, name) for name in ("one", "two")]
    conda.unpack(packages, tmp_path / "first", tmp_path / "cache")
    registry.rename(tmp_path / "gone")
    target = tmp_path / "second"
    conda.unpack(packages, target, tmp_path / "cache")
    assert {str(path.relative_to(target)) for path in target.rglob("*")} == {
        "bin",
        "bin/one",
        "bin/two",
    }


def test_conda_package_with_other_checksum_is_not_cached(registry: Path, tmp_path: Path) -> None:
    package = dataclasses.replace(publish_conda_package(registry, "one"), sha256="0" * 64)
    with pytest.raises(RuntimeBuildError, match=f"expected SHA-256 {package.sha256}"):
        conda.fetch(package, tmp_path / "cache")
    assert os.listdir(tmp_path / "cache") == ["lock"]


@pytest.mark.usefixtures("registry")
def test_missing_conda_package_is_named(tmp_path: Path) -> None:
    with pytest.raises(RuntimeBuildError, match=r"cannot download one-1-0\.conda .*404"):
        conda.fetch(CondaPackage("one-1-0.conda", "0" * 64, "MIT"), tmp_path / "cache")


def test_build_avoids_the_crash_of_rattler_at_exit(registry: Path, tmp_path: Path) -> None:
    package = publish_conda_package(registry, "one")
    exit_crash.install(tmp_path)
    build = (
        "from pathlib import Path\n"
        "from runtime.conda import CondaPackage, fetch\n"
        f"fetch({package!r}, Path('cache'))"
    )
    environment = {**os.environ, "PYTHONPATH": f"{tmp_path}:{ROOT / 'packaging'}"}

    subprocess.run([sys.executable, "-c", build], cwd=tmp_path, env=environment, check=True)

    assert (tmp_path / "cache" / package.sha256 / "bin/one").is_file()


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
