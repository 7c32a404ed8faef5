"""Check what commands, modules and scripts import in a new process."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.test_layers import LIBRARY, PROBES, SALT, read_script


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
    assert "metalk8s_expand.cluster.certificates.inspection" in modules
    assert {"http.client", "metalk8s_expand.platform.remote.reset.host"}.isdisjoint(modules)


@pytest.mark.parametrize("probe", PROBES, ids=lambda path: path.name)
@pytest.mark.parametrize(("name", "caches"), [("__main__", False), ("imported", True)])
def test_probe_disables_bytecode_caching_only_as_a_script(
    probe: Path, name: str, caches: bool, tmp_path: Path
) -> None:
    """Otherwise every ``salt-run`` and every minion job would compile the library again."""
    # Without its last statement, the script does nothing to this machine.
    definitions = ast.parse(read_script(probe))
    assert "main(" in ast.unparse(definitions.body.pop())
    (tmp_path / "later.py").touch()
    program = f"__name__ = {name!r}\n{ast.unparse(definitions)}\nimport later"

    subprocess.run([sys.executable, "-E", "-"], input=program, text=True, cwd=tmp_path, check=True)

    assert (tmp_path / "__pycache__").exists() is caches
