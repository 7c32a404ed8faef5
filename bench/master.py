"""Write a Salt master's configuration for salt-run, with the extension as sync lays it out."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bench.nodes import VERSION
from metalk8s_expand.clients.salt import saltenv

ROOT = Path(__file__).resolve().parents[1]
KINDS = ("modules", "output", "pillar", "roster", "runners", "states", "utils")
ID = "bench_master"
SALTENV = saltenv.format_saltenv(VERSION)
EMPTY_SLS = "metalk8s.empty"


class Master:
    """A Salt master's configuration in the directory ``base``. No daemon runs."""

    def __init__(self, base: Path, kubeconfig: Path) -> None:
        self.base = base
        for kind in KINDS:
            shutil.copytree(
                ROOT / "salt" / f"_{kind}",
                base / "ext" / kind,
                ignore=shutil.ignore_patterns("__pycache__"),
            )
        tree = base / "tree"
        shutil.copytree(ROOT / "salt" / "orchestrate", tree / "metalk8s" / "orchestrate")
        (tree / "metalk8s" / "empty.sls").write_text("Do nothing:\n  test.nop: []\n")
        # A master creates this directory when it starts.
        (base / "cache" / "proc").mkdir(parents=True)
        (base / "pillar").mkdir()
        (base / "pillar" / "top.sls").write_text(f"base:\n  {ID}: [declared]\n")
        self.config = {
            "id": ID,
            "root_dir": str(base),
            "cachedir": str(base / "cache"),
            "extension_modules": str(base / "ext"),
            "file_roots": {SALTENV: [str(tree)]},
            "pillar_roots": {"base": [str(base / "pillar")]},
            "log_level": "quiet",
            "log_level_logfile": "quiet",
            "metalk8s_expand": {"kubeconfig": str(kubeconfig)},
        }
        (base / "master").write_text(json.dumps(self.config))

    def declare(self, pillar: Mapping[str, Any]) -> None:
        """Write the pillar."""
        (self.base / "pillar" / "declared.sls").write_text(json.dumps({"metalk8s_expand": pillar}))

    def run(self, *arguments: str, code: int = 0) -> Any:
        """Call a runner function, check its exit code, and return its result.

        Raise ``RuntimeError`` if the result is a string, which means the function is unknown.
        """
        program = str(Path(sys.executable).with_name("salt-run"))
        command = [program, "-c", str(self.base), "--out=json", *arguments]
        process = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        if process.returncode != code:
            raise RuntimeError(
                f"{arguments}: {process.returncode}: {process.stdout}{process.stderr}"
            )
        result = json.loads(process.stdout)
        if isinstance(result, str):
            raise RuntimeError(f"{arguments}: {result}")
        return result
