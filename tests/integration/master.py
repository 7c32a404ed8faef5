"""A Salt master that uses a real API server."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform.clock import Clock
from tests import masters
from tests.fakes.runner import RunnerCalls
from tests.functional.forked_run import run_forked
from tests.integration.apiserver import ApiServer

ROOT = Path(__file__).resolve().parents[2]

DECLARED: dict[str, Any] = {
    "defaults": {"version": "2.0.0"},
    "profiles": {"gpu": {"roles": ["node"], "taints": [{"key": "example.com/gpu", "value": "a"}], "labels": {"example.com/g": "1"}}},
    "nodes": {
        "plan-cp": {"profile": "control-plane", "address": "192.0.2.1"},
        "plan-gpu": {"profile": "gpu", "address": "192.0.2.2"},
        "plan-w": {"profile": "worker", "address": "192.0.2.3"},
    },
}  # fmt: skip


class Master:
    """A master with this API, and a pillar that a test can rewrite."""

    def __init__(
        self,
        factories: FactoriesManager,
        server: ApiServer,
        base: Path,
        kubeconfig: Path | None = None,
    ) -> None:
        """Configure the master; by default it has the rights of an administrator."""
        self.base = base
        for name in ("pillar", "sls"):
            (base / name).mkdir()
        (base / "pillar" / "top.sls").write_text("base:\n  'lab_master': [declared]\n")
        deployment = base / "tree" / "metalk8s" / "orchestrate" / "deploy_node.sls"
        deployment.parent.mkdir(parents=True)
        deployment.touch()
        options: dict[str, Any] = {
            "file_roots": {"metalk8s-2.0.0": [str(base / "tree")], "base": [str(base / "sls")]},
            "pillar_roots": {"base": [str(base / "pillar")]},
            "metalk8s_expand": {"kubeconfig": str(kubeconfig or server.admin)},
        }
        self._master = masters.master(factories, base, **options)
        self.opts = {**masters.opts(self._master), "grains": {}}
        self.declare(DECLARED)

    def declare(self, pillar: dict[str, Any]) -> None:
        """Write the pillar."""
        (self.base / "pillar" / "declared.sls").write_text(json.dumps({"metalk8s_expand": pillar}))

    def orchestrate(self, sls: str, *words: str) -> tuple[int, list[dict[str, Any]]]:
        """Run ``salt-run state.orchestrate``; return its exit code and the states in order."""
        code, document = self.run("state.orchestrate", sls, *words)
        [states] = document["data"].values()
        return code, sorted(states.values(), key=lambda state: int(state["__run_num__"]))

    def run(self, *words: str) -> tuple[int, dict[str, Any]]:
        """Run ``salt-run`` with these words; return its exit code and its JSON document."""
        result = run_forked(self._master, *words)
        assert result.data, result
        return result.returncode, dict(result.data)

    @property
    def commands(self) -> RunnerCalls:
        """Return the functions of the runner."""
        return RunnerCalls.on(self.opts, Clock(), ClusterContext.from_opts)
