"""Test the private Python in the released archive for Salt 3002, by unpacking and running it."""

from __future__ import annotations

import importlib.metadata
import re
import subprocess
import tarfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from bundle import build
from runtime import compatibility, pins
from tests.once import once
from tests.process.release.conftest import ARCHIVE_3002, Repository

SITE_PACKAGES = f"python/lib/python{pins.PYTHON_SERIES}/site-packages"


@pytest.fixture(scope="session")
def tree(released: Repository, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the top directory of the unpacked archive."""

    def unpack(directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        archive = released.dist / ARCHIVE_3002
        subprocess.run(["tar", "-xf", archive, "--strip-components=1"], cwd=directory, check=True)

    return once(tmp_path_factory, "unpacked-3002", unpack)


def run_python(tree: Path, code: str) -> list[str]:
    """Run code in the private Python with an empty environment. Return the lines it prints."""
    command = [str(tree / "python/bin/python3"), "-I", "-B", "-c", code]
    result = subprocess.run(command, env={}, cwd=tree, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.splitlines()


def test_archive_has_only_regular_files_and_two_programs(released: Repository) -> None:
    with tarfile.open(released.dist / ARCHIVE_3002) as tar:
        members = {member.name.partition("/")[2]: member for member in tar}
    assert all(member.isreg() for member in members.values())
    programs = {name for name, member in members.items() if member.mode != 0o644}
    assert programs == {"install", "python/bin/python3"}
    unwanted = re.compile(r"python/.*(/(tests?|idlelib|tkinter|sqlite3|ensurepip)/|\.(pyc|a|h)$)")
    assert list(filter(unwanted.match, members)) == []


def test_checksums_match_the_unpacked_files(tree: Path) -> None:
    subprocess.run(["sha256sum", "--check", "--quiet", "SHA256SUMS"], cwd=tree, check=True)


def test_every_third_party_and_standard_import_of_the_library_works(tree: Path) -> None:
    statement = re.compile(r"^ *(?:import ([\w.]+)$|from ([\w.]+) import )", re.MULTILINE)
    modules = {
        match[1] or match[2]
        for path in (build.ROOT / "salt/_utils/metalk8s_expand").rglob("*.py")
        for match in statement.finditer(path.read_text(encoding="utf-8"))
    }
    modules = {
        name for name in modules if name.split(".")[0] not in ("", "salt", "metalk8s_expand")
    }
    assert {"kubernetes", "ssl", "yaml"} <= modules
    run_python(tree, f"import {', '.join(sorted(modules))}")


def test_extension_modules_load_our_shared_libraries(tree: Path) -> None:
    code = f"""
import ctypes, glob, hashlib, importlib.metadata, multiprocessing, ssl, sys, yaml
for path in glob.glob(sys.prefix + "/lib/python{pins.PYTHON_SERIES}/**/*.so", recursive=True):
    ctypes.CDLL(path)
ssl.create_default_context()
assert yaml.__with_libyaml__
assert all(path.startswith(sys.prefix) for path in sys.path)
print(open("/proc/self/maps").read())
"""
    loaded = {Path(line[line.index("/") :]) for line in run_python(tree, code) if ".so" in line}
    sonames = [soname for names in pins.SHARED_LIBRARIES.values() for soname in names]
    assert {tree / "python/lib" / soname for soname in sonames} <= loaded


def test_requirements_of_every_wheel_are_included(tree: Path) -> None:
    def normalize(name: str) -> str:
        return name.lower().replace("_", "-")

    wheels = list(importlib.metadata.distributions(path=[str(tree / SITE_PACKAGES)]))
    versions = {normalize(wheel.name): wheel.version for wheel in wheels}
    assert versions == {wheel.name: wheel.version for wheel in pins.WHEELS}
    target = {
        "python_version": pins.PYTHON_SERIES,
        "python_full_version": pins.PYTHON.version,
        "extra": "",
    }
    for wheel in wheels:
        for requirement in map(Requirement, wheel.requires or []):
            if not requirement.marker or requirement.marker.evaluate(target):
                assert versions[normalize(requirement.name)] in requirement.specifier


def test_every_package_has_its_license_text(tree: Path) -> None:
    directories = [tree / "python/licenses" / package.name for package in pins.CONDA_PACKAGES]
    directories += (tree / SITE_PACKAGES).glob("*.dist-info")
    assert [path.name for path in directories if not any(path.rglob("LICEN[CS]E*"))] == []


def test_interpreter_is_stripped_and_needs_glibc(tree: Path) -> None:
    data = (tree / "python/bin/python3").read_bytes()
    assert b".debug_info" not in data
    requirements = compatibility.read_requirements(data)
    assert {"libc.so.6", "libm.so.6"} <= requirements.libraries
    assert {"GLIBC_2.2.5", "GLIBC_2.17"} <= requirements.versions


@pytest.mark.parametrize("version", ["GLIBC_2.29", "GLIBC_3.00", "GLIBC_ABI_"])
def test_binary_for_newer_glibc_is_rejected(tree: Path, version: str) -> None:
    data = (tree / "python/bin/python3").read_bytes().replace(b"GLIBC_2.17", version.encode())
    assert compatibility.find_problems({"bin/python3": data}) == [
        f"bin/python3 needs {version}, which Rocky Linux 8 does not have"
    ]


def test_binary_without_its_library_is_rejected(tree: Path) -> None:
    files = {"lib/libssl.so.3": (tree / "python/lib/libssl.so.3").read_bytes()}
    assert compatibility.find_problems(files) == [
        "lib/libssl.so.3 needs libcrypto.so.3, which the runtime does not contain"
    ]
