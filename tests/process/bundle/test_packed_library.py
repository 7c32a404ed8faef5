"""Test the library as the archive ships it: few files to sync, and all of it importable."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bundle import build, old_minions, thin_plugins
from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.platform.script_source import assemble

LIBRARY = build.ROOT / "salt" / build.LIBRARY
# A file that has not changed adds 10 to 25 ms to a sync, which may take one second longer in all.
MAX_SYNCED_FILES = 30


def write_salt_tree(root: Path, directory: Path) -> Path:
    for name, data in build.collect_files(root).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    return directory / "salt"


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    return write_salt_tree(build.ROOT, tmp_path / "archive")


def run_python(tree: Path, code: str) -> None:
    start = f"import sys; sys.path.insert(0, {str(tree / '_utils')!r})\n"
    subprocess.run([sys.executable, "-I", "-"], input=start + code, text=True, check=True)


@pytest.mark.parametrize("served", ["salt", thin_plugins.TREE])
def test_minions_sync_few_files(served: str) -> None:
    parts = (build, thin_plugins, old_minions)
    names = [name for part in parts for name in part.collect_files(build.ROOT)]
    synced = [name for name in names if re.fullmatch(rf"{served}/_.*\.py", name)]
    assert 0 < len(synced) <= MAX_SYNCED_FILES


def test_every_module_imports_and_has_its_source(tree: Path) -> None:
    paths = {
        ".".join(path.relative_to(LIBRARY.parent).with_suffix("").parts): str(path)
        for path in LIBRARY.rglob("*.py")
    }
    code = f"""
import importlib, inspect, pathlib
for name, path in {paths!r}.items():
    module = importlib.import_module(name.removesuffix(".__init__"))
    assert module.__file__.startswith({str(tree)!r}), name
    assert inspect.getsource(module).endswith(pathlib.Path(path).read_text("utf-8")), name
"""
    run_python(tree, code)
    assert list((tree / build.LIBRARY).glob("__pycache__/platform.errors.*.pyc"))


def test_script_of_several_modules_is_assembled_from_the_packed_ones(tree: Path) -> None:
    code = f"""
from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.platform.script_source import assemble
assert assemble(reset_host) == {assemble(reset_host)!r}
"""
    run_python(tree, code)


def test_files_that_are_read_by_path_remain_files(tree: Path) -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in LIBRARY.rglob("*.py"))
    scripts = {f"{name}.py" for name in re.findall(r"(\w+)\.__file__", source)}
    sls_files = {path.name for path in LIBRARY.rglob("*.sls")}
    shipped = {path.name for path in (tree / build.LIBRARY).rglob("*.*")}
    assert shipped == {"__init__.py", "isolation.py", *scripts, *sls_files}


@pytest.mark.parametrize("was_packed", [False, True])
def test_reloaded_plugin_replaces_an_earlier_library_once(
    tree: Path, tmp_path: Path, was_packed: bool
) -> None:
    root = tmp_path / "earlier"
    shutil.copytree(build.ROOT / "salt", root / "salt", ignore=shutil.ignore_patterns("*.pyc"))
    for name in ("packaging", "pillar", "LICENSE", "README.md", "CHANGELOG.md", "SECURITY.md"):
        (root / name).symlink_to(build.ROOT / name)
    with (root / "salt" / build.LIBRARY / "platform" / "errors.py").open("a") as file:
        file.write("IS_EARLIER = True\n")
    synced = write_salt_tree(root, tmp_path / "packed") if was_packed else root / "salt"
    # The earlier files and their bytecode stay, as with ``clean_dynamic_modules: false``.
    code = f"""
import runpy, shutil
def load_plugin():
    plugin = runpy.run_path({str(synced / "_states/metalk8s_expand_fence.py")!r})
    assert plugin["__doc__"]
    assert plugin["__virtual__"]() == "metalk8s_expand_fence"
    return sys.modules["metalk8s_expand.platform.errors"]
assert load_plugin().IS_EARLIER
shutil.copytree({str(tree)!r}, {str(synced)!r}, dirs_exist_ok=True)
errors = load_plugin()
assert not hasattr(errors, "IS_EARLIER")
assert load_plugin() is errors
"""
    run_python(synced, code)
