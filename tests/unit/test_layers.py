"""Check what import-linter cannot: plugins, the tree that Salt serves, and standalone scripts."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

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
        for name in ("clear_etcd", "host_facts", "read_logs", "reset_host")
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


def imports(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (name.name for name in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            yield node.module or ""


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
    assert LOGIC.isdisjoint(name.partition(".")[0] for name in imports(path))


def imported_by(program: str) -> set[str]:
    """Run a program in a new process, and return the names of all modules that it imported."""
    result = subprocess.run(
        [sys.executable, "-c", f"{program}; import sys; print(*sys.modules)"],
        env={"PYTHONPATH": str(LIBRARY.parent)},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return set(result.stdout.split())


def test_start_of_a_command_imports_nothing_slow() -> None:
    """Each ``salt-run`` would pay for it; they are imported where they are used."""
    modules = imported_by("import metalk8s_expand.commands.expand")
    assert {"kubernetes", "statistics", "urllib3", "yaml"}.isdisjoint(modules)


def test_module_of_minions_imports_no_deployment() -> None:
    """Each process that a minion starts for a job loads it."""
    path = SALT / "_modules" / "metalk8s_expand_host.py"
    modules = imported_by(f"import runpy; runpy.run_path({str(path)!r})")
    assert "metalk8s_expand.operations.preflight.facts_request" in modules
    assert {"http.client", "metalk8s_expand.platform.remote.reset_host"}.isdisjoint(modules)


@pytest.mark.parametrize("kind", ["modules", "pillar", "roster", "runners", "states"])
def test_plugin_directories_are_packages(kind: str) -> None:
    assert (SALT / f"_{kind}" / "__init__.py").is_file()


@pytest.mark.parametrize(
    "probe", [path for path in PROBES if path.exists()], ids=lambda path: path.name
)
def test_probe_imports_only_the_standard_library(probe: Path) -> None:
    third_party = {
        name for name in imports(probe) if name.partition(".")[0] not in sys.stdlib_module_names
    }
    assert third_party == set()


@pytest.mark.parametrize("probe", PROBES, ids=lambda path: path.name)
@pytest.mark.parametrize(("name", "caches"), [("__main__", False), ("imported", True)])
def test_probe_disables_bytecode_caching_only_as_a_script(
    probe: Path, name: str, caches: bool, tmp_path: Path
) -> None:
    """Otherwise every ``salt-run`` and every minion job would compile the library again."""
    # Without its last statement, the script does nothing to this machine.
    definitions = ast.parse(probe.read_text(encoding="utf-8"))
    assert "main(" in ast.unparse(definitions.body.pop())
    (tmp_path / "later.py").touch()
    program = f"__name__ = {name!r}\n{ast.unparse(definitions)}\nimport later"

    subprocess.run([sys.executable, "-E", "-"], input=program, text=True, cwd=tmp_path, check=True)

    assert (tmp_path / "__pycache__").exists() is caches
