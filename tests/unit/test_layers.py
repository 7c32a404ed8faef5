"""Check what import-linter cannot: plugins, the served tree, standalone scripts and names."""

from __future__ import annotations

import ast
import importlib
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from metalk8s_expand.platform.script_source import assemble

ROOT = Path(__file__).resolve().parents[2]
SALT = ROOT / "salt"
LIBRARY = SALT / "_utils" / "metalk8s_expand"
PLUGINS = sorted(
    path
    for kind in ("modules", "pillar", "roster", "runners", "states")
    for path in (SALT / f"_{kind}").glob("*.py")
)
# The scripts are sent to bare hosts, where the library is not installed.
PROBES = (
    LIBRARY / "deployments" / "standalone" / "minion_script.py",
    *(
        LIBRARY / "platform" / "remote" / f"{name}.py"
        for name in ("clear_etcd", "host_facts", "read_logs", "reset_host", "resolve_packages")
    ),
)
# Plugins only translate: other clients, processes and threads belong in the library.
LOGIC = {
    "kubernetes",
    "urllib3",
    "requests",
    "http",
    "socket",
    "subprocess",
    "threading",
    "multiprocessing",
    "concurrent",
    "ssl",
}


def imports(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (name.name for name in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            yield node.module or ""


def read_script(path: Path) -> str:
    name = ".".join(path.relative_to(LIBRARY.parent).with_suffix("").parts)
    return assemble(importlib.import_module(name))


def list_type_names(path: Path) -> Iterator[str]:
    """Yield a module's classes and type aliases. A ``TypeVar`` means nothing outside its module."""
    module = ast.parse(path.read_text(encoding="utf-8"))
    yield from (node.name for node in ast.walk(module) if isinstance(node, ast.ClassDef))
    for statement in module.body:
        match statement:
            case ast.Assign(value=ast.Call(ast.Name("TypeVar"))):
                continue
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                if re.match(r"_?[A-Z].*[a-z]", name):
                    yield name


@pytest.mark.parametrize("library", ["salt", "packaging"])
def test_folder_named_as_a_library_is_no_package(library: str) -> None:
    """With an ``__init__.py``, the folder would hide the installed library."""
    assert not (ROOT / library / "__init__.py").exists()


@pytest.mark.parametrize(
    "path",
    [path for path in PLUGINS if path not in PROBES],
    ids=lambda path: f"{path.parent.name}/{path.name}",
)
def test_plugins_hold_no_logic(path: Path) -> None:
    assert LOGIC.isdisjoint(name.partition(".")[0] for name in imports(path.read_text("utf-8")))


@pytest.mark.parametrize("kind", ["modules", "pillar", "roster", "runners", "states"])
def test_plugin_directories_are_packages(kind: str) -> None:
    assert (SALT / f"_{kind}" / "__init__.py").is_file()


@pytest.mark.parametrize("script", PROBES, ids=lambda path: path.name)
def test_assembled_script_needs_only_the_standard_library_and_defines_each_name_once(script):
    source = read_script(script)

    assert {each.partition(".")[0] for each in imports(source)} <= sys.stdlib_module_names
    names = re.findall(r"^(?:def |class |(?=\w+ = ))(\w+)", source, re.M)
    assert len(names) == len(set(names))


def test_no_two_types_of_the_library_share_a_name() -> None:
    paths_by_name = defaultdict(list)
    for path in LIBRARY.rglob("*.py"):
        for name in list_type_names(path):
            paths_by_name[name].append(str(path.relative_to(LIBRARY)))

    assert {"NodePlan", "Text"} <= paths_by_name.keys()
    assert {name: paths for name, paths in paths_by_name.items() if len(paths) > 1} == {}
