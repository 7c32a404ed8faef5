"""Locate the extension under test: the source tree or, with ``INSTALLED=1``, an installed wheel.

The choice is made once, before the extension is imported. It applies to this process and to every
process that a test starts.
"""

from __future__ import annotations

import atexit
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
INSTALLED = os.environ.get("INSTALLED", "") not in ("", "0")
MODE = "installed" if INSTALLED else "synced"
_NEVER_SERVED = shutil.ignore_patterns("__pycache__", "*.egg-info", ".mypy_cache")


def wheel(base: Path) -> Path:
    """Build the wheel in ``base``.

    The build uses a copy of the source, so it leaves no build directory in the tree and cannot pick
    up stale files from one.
    """
    source = base / "source"
    shutil.copytree(ROOT / "salt", source / "salt", ignore=_NEVER_SERVED)
    for name in ("setup.cfg", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source / name)
    _run("build", "--wheel", "--no-isolation", "--outdir", str(base), str(source))
    shutil.rmtree(source)
    [wheel_path] = base.glob("*.whl")
    return wheel_path


def install(base: Path) -> Path:
    """Build the wheel, install it under ``base``, and return the directory for ``sys.path``."""
    site = base / "site-packages"
    _run(
        "pip",
        "install",
        "--quiet",
        "--no-deps",
        "--no-index",
        "--target",
        str(site),
        str(wheel(base)),
    )
    return site


def _run(*module: str) -> None:
    result = subprocess.run(
        [sys.executable, "-m", *module], capture_output=True, text=True, timeout=300, check=False
    )
    if result.returncode:
        raise RuntimeError(
            f"{' '.join(module)} ended with {result.returncode}\n{result.stdout}{result.stderr}"
        )


def _library() -> Path:
    if not INSTALLED:
        return ROOT / "salt" / "_utils"
    install_path = Path(os.environ["INSTALLED"])
    if install_path.is_absolute():
        # The parent process has already installed the wheel there.
        return install_path
    base = Path(tempfile.mkdtemp(prefix="metalk8s-expand-"))
    atexit.register(shutil.rmtree, base, ignore_errors=True)
    site = install(base)
    # Every salt-run and salt-call that a test starts must find the extension too.
    os.environ["INSTALLED"] = os.environ["PYTHONPATH"] = str(site)
    return site


# The directory that this run adds to ``sys.path``, and the package inside it.
LIBRARY = _library()
PACKAGE = LIBRARY / "metalk8s_expand"


def plugin(kind: str, name: str) -> Path:
    """Return the path of a plugin's file."""
    return (PACKAGE / kind if INSTALLED else ROOT / "salt" / f"_{kind}") / f"{name}.py"


def load(kind: str, name: str) -> Any:
    """Import a plugin as a module, without the dunders of Salt's loader."""
    spec = importlib.util.spec_from_file_location(f"{kind}_{name}", plugin(kind, name))
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def served(tree: str) -> Path:
    """Return the path of an SLS tree, for a master's ``file_roots``."""
    if not INSTALLED:
        return ROOT / "salt" / tree
    return PACKAGE / "srv" / ("beside" if tree == "metalk8s_expand" else "salt/metalk8s") / tree


# The option that names the directories of each kind of plugin.
_OPTIONS = {
    "modules": "module_dirs",
    "output": "outputter_dirs",
    "pillar": "pillar_dirs",
    "roster": "roster_dirs",
    "runners": "runner_dirs",
    "states": "states_dirs",
    "utils": "utils_dirs",
}


def tree_options(*kinds: str) -> dict[str, list[str]]:
    """Return the Salt options that load these kinds of plugins (default: all) from the tree."""
    return {_OPTIONS[kind]: [str(ROOT / "salt" / f"_{kind}")] for kind in kinds or _OPTIONS}


def options() -> dict[str, list[str]]:
    """Return the Salt options that load the extension. None are needed if it is installed."""
    return {} if INSTALLED else tree_options()


def environment(*path: Path) -> dict[str, str]:
    """Return the environment of a process that has only these directories on Python's path."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, path))}


def strangers() -> list[str]:
    """Return the modules of the extension imported from another path (none expected)."""
    loaded = {name: getattr(module, "__file__", None) for name, module in list(sys.modules.items())}
    ours = {
        name: file
        for name, file in loaded.items()
        if name.partition(".")[0] == "metalk8s_expand" and file
    }
    return [
        f"{name}: {file}"
        for name, file in ours.items()
        if not Path(file).resolve().is_relative_to(PACKAGE.resolve())
    ]
