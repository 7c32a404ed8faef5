"""A master whose ``salt-run`` expands the cluster of ``fake_cluster.py``."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from pytestshellutils.utils.processes import ProcessResult
from saltfactories.cli.run import SaltRun
from saltfactories.daemons.master import SaltMaster
from saltfactories.manager import FactoriesManager

from tests import extension, masters
from tests.fakes.runner import PILLAR
from tests.functional import fake_cluster
from tests.functional.forked_run import run_forked
from tests.ports import free_port


class FakeClusterRun(SaltRun):
    """``salt-run``, in a process that is patched to use the fake cluster."""

    def cmdline(self, *args: Any, **kwargs: Any) -> list[str]:
        _, *words = super().cmdline(*args, **kwargs)
        return [sys.executable, "-m", "tests.functional.fake_cluster", *words]


class ExpandingMaster:
    """A master that serves the documented SLS and custom ones, and stores its Nodes in a file."""

    def __init__(
        self, factories: FactoriesManager, base: Path, *nodes: dict[str, Any], **sls: str
    ) -> None:
        self._nodes = base / "nodes.json"
        self._nodes.write_text(json.dumps(nodes))
        for path, text in {
            base / "served" / "metalk8s" / "orchestrate" / "deploy_node.sls": "",
            **{base / "own" / f"{name}.sls": text for name, text in sls.items()},
        }.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        extension_root = extension.served("metalk8s_expand").parent
        self._master: SaltMaster = masters.master(
            factories,
            base,
            file_roots={
                "base": [str(extension_root), str(base / "own")],
                "metalk8s-2.0": [str(base / "served"), str(extension_root)],
            },
            pillar_roots={"base": [str(base / "pillar")], "metalk8s-2.0": [str(base / "theirs")]},
            metalk8s_expand={"kubeconfig": str(self._nodes)},
        )
        closed_port = {"host": "127.0.0.1", "port": free_port()}
        unreachable_nodes = {
            "far-1": {"profile": "infra", "address": "192.0.2.9", "ssh": closed_port}
        }
        declared = {
            "metalk8s_expand": {**PILLAR, "nodes": {**PILLAR["nodes"], **unreachable_nodes}}
        }
        top = {"base": {"lab_master": ["declared"]}}
        for name, content in (("top", top), ("declared", declared)):
            (base / "pillar" / f"{name}.sls").write_text(json.dumps(content))

    def salt_run(self, **environment: str) -> SaltRun:
        """Return a ``salt-run`` command with these additional environment variables."""
        base_environment = extension.environment(extension.LIBRARY, extension.ROOT)
        return self._master.salt_run_cli(
            factory_class=FakeClusterRun,
            timeout=masters.LIMIT_S,
            environ={**base_environment, **environment},
        )

    def run(self, *args: str, **kwargs: Any) -> ProcessResult:
        """Run ``salt-run`` without a terminal."""
        return run_forked(self._master, *args, set_up=fake_cluster.install, **kwargs)

    def label(self, name: str) -> str | None:
        """Return the version label of a Node."""
        nodes = {node["metadata"]["name"]: node for node in json.loads(self._nodes.read_text())}
        return nodes[name]["metadata"]["labels"].get("metalk8s.scality.com/version")
