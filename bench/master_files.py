"""Set up a Salt master's files in a directory, so that ``salt-run`` can call the extension."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bench.nodes import VERSION
from metalk8s_expand.platform.salt import saltenv

ROOT = Path(__file__).resolve().parents[1]
MODULE_TYPES = ("modules", "output", "pillar", "roster", "runners", "states", "utils")
MASTER_ID = "bench_master"
SALTENV = saltenv.format_saltenv(VERSION)
EMPTY_SLS = "metalk8s.empty"


class SaltMasterFiles:
    """The configuration, pillar and file roots of a Salt master, in the directory ``base``.

    The extension's modules are copied to where ``saltutil.sync_all`` would put them. No salt-master
    daemon runs, so there are no minions.
    """

    def __init__(self, base: Path, kubeconfig: Path) -> None:
        self.base = base
        for kind in MODULE_TYPES:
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
        (base / "pillar" / "top.sls").write_text(f"base:\n  {MASTER_ID}: [declared]\n")
        self.config = {
            "id": MASTER_ID,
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

    def write_pillar(self, pillar: Mapping[str, Any]) -> None:
        """Replace the master's ``metalk8s_expand`` pillar, which declares the nodes."""
        (self.base / "pillar" / "declared.sls").write_text(json.dumps({"metalk8s_expand": pillar}))
