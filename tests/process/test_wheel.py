"""The wheel has the files of the source tree, complete metadata and working entry points."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import zipfile
from email.message import Message
from email.parser import Parser
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import metalk8s_expand
from tests import extension
from tests.once import once

ROOT = Path(__file__).resolve().parents[2]
PLUGINS = ("modules", "output", "pillar", "roster", "runners", "states")
# Runs outside the source tree. Prints each entry point and the file that it resolves to.
ENTRY_POINTS = """
import importlib.metadata, json, sys
sys.path.insert(0, sys.argv[1])
[found] = importlib.metadata.distributions(name="metalk8s-expand", path=[sys.argv[1]])
print(json.dumps([
    (point.group, point.name, callable(point.load()), sys.modules[point.module].__file__)
    for point in found.entry_points
]))
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    [wheel_path] = once(tmp_path_factory, "wheel", extension.wheel).glob("*.whl")
    return wheel_path


@pytest.fixture(scope="module")
def files(wheel: Path) -> list[str]:
    return sorted(zipfile.ZipFile(wheel).namelist())


@pytest.fixture(scope="module")
def metadata(wheel: Path, files: list[str]) -> str:
    [name] = [name for name in files if name.endswith(".dist-info/METADATA")]
    return zipfile.ZipFile(wheel).read(name).decode()


@pytest.fixture(scope="module")
def fields(metadata: str) -> Message:
    return Parser().parsestr(metadata)


def test_wheel_has_exactly_the_files_of_the_tree(files: list[str]) -> None:
    """With automatic package discovery, the wheel could write into Salt's own package."""
    served = {
        "_utils/metalk8s_expand": "",
        "metalk8s_expand": "srv/beside/metalk8s_expand/",
        "orchestrate": "srv/salt/metalk8s/orchestrate/",
        "reactor": "srv/salt/metalk8s/reactor/",
        "roles": "srv/salt/metalk8s/roles/",
        **{f"_{kind}": f"{kind}/" for kind in PLUGINS},
    }
    expected = set()
    for source, target in served.items():
        for path in (ROOT / "salt" / source).rglob("*"):
            if path.is_file() and "__pycache__" not in path.parts:
                name = path.relative_to(ROOT / "salt" / source)
                expected.add(f"metalk8s_expand/{target}{name}")
    actual = {name for name in files if ".dist-info/" not in name}
    # Packaging needs an __init__.py in the SLS directories, but Salt does not.
    assert {name for name in actual ^ expected if not name.endswith("/__init__.py")} == set()


def test_metadata_has_name_version_and_keywords(fields: Message) -> None:
    assert (fields["Name"], fields["Version"]) == ("metalk8s-expand", metalk8s_expand.__version__)
    assert fields["Summary"]
    assert "salt-extension" in fields["Keywords"].split(",")
    assert fields["Requires-Python"] == ">=3.10"


def test_metadata_has_readme_and_license(
    wheel: Path, files: list[str], fields: Message, metadata: str
) -> None:
    assert fields["Description-Content-Type"].startswith("text/markdown")
    assert metadata.endswith((ROOT / "README.md").read_text(encoding="utf-8").rstrip() + "\n")
    assert fields["License"] == "Apache-2.0"
    [name] = [name for name in files if name.rpartition("/")[2] == "LICENSE"]
    assert zipfile.ZipFile(wheel).read(name) == (ROOT / "LICENSE").read_bytes()


def test_metadata_links_are_labelled_as_those_of_metalk8s(fields: Message) -> None:
    links = [link.split(", ") for link in fields.get_all("Project-URL", [])]
    assert {label.split()[0] for label, _ in links} == {"MetalK8s"}
    assert all(url.startswith("https://") for _, url in links)


def test_metadata_names_dependencies(fields: Message) -> None:
    needed = {
        requirement.name
        for requirement in map(Requirement, fields.get_all("Requires-Dist", []))
        if requirement.marker is None
    }
    assert needed == {"salt", "pyyaml", "kubernetes"}


def test_tests_extra_has_the_test_libraries_and_plugins(fields: Message) -> None:
    extra = {
        requirement.name
        for requirement in map(Requirement, fields.get_all("Requires-Dist", []))
        if requirement.marker and requirement.marker.evaluate({"extra": "tests"})
    }
    assert extra >= {"mock", "pytest", "pytest-cov", "pytest-salt-factories", "pytest-xdist"}


def test_metadata_lists_the_documented_python_versions(fields: Message) -> None:
    prefix = "Programming Language :: Python :: 3."
    claimed = {
        classifier.removeprefix(prefix)
        for classifier in fields.get_all("Classifier", [])
        if classifier.startswith(prefix)
    }
    page = (ROOT / "docs/dev/develop.md").read_text(encoding="utf-8")
    [tested] = re.findall(r"Python (.*) are tested", page)
    assert claimed == set(re.findall(r"\b3\.(\d+)", tested))


def test_entry_points_resolve_inside_the_wheel(wheel: Path, tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-I", "-c", ENTRY_POINTS, str(wheel)],
        check=False,
        capture_output=True,
        text=True,
        timeout=120,
        cwd=tmp_path,
    )
    assert result.returncode == 0, result.stderr
    file = f"{wheel}/metalk8s_expand/loader.py"
    assert json.loads(result.stdout) == [["salt.loader", "metalk8s_expand", True, file]]
