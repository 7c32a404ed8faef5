"""Helpers for tests that follow the advice of an error message."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.messages import Text
from tests import masters
from tests.fakes.runner import RunnerCalls

SALTENV = "metalk8s-2.0.0"


def extract_command(hint: Text | None, program: str) -> str:
    """Return the command in a hint that starts with ``program``, as an operator would copy it."""
    _, separator, rest = str(hint).partition(f": {program}")
    assert separator, f"no {program} command in: {hint}"
    return program + rest.partition("; ")[0]


class Operator:
    """A Salt master's configuration and pillar, which a test edits, and its runner functions."""

    def __init__(self, factories: FactoriesManager, base: Path) -> None:
        self.base = base
        (base / "pillar").mkdir()
        (base / "pillar" / "top.sls").write_text("base:\n  '*': [declared]\n")
        self.add_sls("metalk8s.orchestrate.deploy_node")
        master = masters.master(
            factories,
            base,
            file_roots={SALTENV: [str(base / "tree")]},
            pillar_roots={"base": [str(base / "pillar")]},
        )
        self.opts = {**masters.opts(master), "grains": {}}
        self.declare({})

    def add_sls(self, name: str) -> None:
        path = self.base / "tree" / f"{name.replace('.', '/')}.sls"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()

    def declare(self, nodes: dict[str, Any], **settings: Any) -> None:
        pillar = {"defaults": {"version": "2.0.0"}, "nodes": nodes, **settings}
        (self.base / "pillar" / "declared.sls").write_text(json.dumps({"metalk8s_expand": pillar}))

    @property
    def runner(self) -> RunnerCalls:
        return RunnerCalls.on(self.opts, Clock(), ClusterContext.from_opts)
