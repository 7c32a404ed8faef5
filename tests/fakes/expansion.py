"""Run the runner's functions against an in-memory cluster, hosts and deployments."""

from __future__ import annotations

import copy
import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import mock
import salt.config

from metalk8s_expand.commands.status import DEPLOY_NODE_SLS_PATH
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.salt_ssh import SaltSsh
from metalk8s_expand.platform.ssh.client import ScriptResult, SshClient
from metalk8s_expand.platform.ssh.target import Target
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.kube import FakeKube
from tests.fakes.orchestrations import FakeOrchestrations
from tests.fakes.runner import RunnerCalls
from tests.fakes.scripts import build_script_result

OPTIONS = salt.config.master_config(None)


def patch_host_facts(patches: ExitStack, facts: dict[str, dict[str, Any]]) -> None:
    """Let each host report its entry of ``facts``, by node name. Other hosts are unreachable."""

    def run_script(target: Target, script: object, argument: str, timeout: float) -> ScriptResult:
        assert script is host_facts
        if target.name not in facts:
            raise UnreachableError("no response", node=target.name, cause="time-out")
        return build_script_result(target.name, host_facts, facts[target.name])

    patches.enter_context(mock.patch.object(SshClient, "run_script", staticmethod(run_script)))
    patches.enter_context(mock.patch.object(SshClient, "try_copy", return_value=""))


class FakeSite:
    """A master with a declaration, its cluster, the facts of its hosts and its deployments."""

    def __init__(
        self, root: Path, clock: FakeClock, patches: ExitStack, pillar: dict[str, Any]
    ) -> None:
        self._pillar = root / "pillar"
        self._pillar.mkdir()
        (self._pillar / "top.sls").write_text(json.dumps({"base": {"lab_master": ["declared"]}}))
        self.declare(pillar)
        deployment = root / "tree" / DEPLOY_NODE_SLS_PATH
        deployment.parent.mkdir(parents=True)
        deployment.touch()
        opts = {
            **copy.deepcopy(OPTIONS),
            "id": "lab_master",
            "cachedir": str(root / "cache"),
            "extension_modules": str(root / "ext"),
            "file_roots": {"metalk8s-2.0": [str(root / "tree")]},
            "pillar_roots": {"base": [str(self._pillar)]},
        }
        self.kube = FakeKube()
        self.kube.coredns = {"metadata": {"name": "coredns"}, "status": {"availableReplicas": 1}}
        self.cluster = FakeCluster(opts, self.kube)
        self.runner = RunnerCalls.on(opts, clock, lambda opts: self.cluster)
        self.jobs = FakeOrchestrations(clock, self.cluster.deployed)
        self.facts: dict[str, dict[str, Any]] = {}
        patch_host_facts(patches, self.facts)
        for patch in (
            mock.patch.object(running_jobs, "list_runners", return_value=[]),
            mock.patch.object(FakeCluster, "orchestrations", return_value=self.jobs),
            mock.patch.object(SaltSsh, "create_shared_files"),
            mock.patch.object(verification, "find_unreachable_kubelets", return_value={}),
        ):
            patches.enter_context(patch)

    def declare(self, pillar: dict[str, Any]) -> None:
        # The deployment is empty, so nothing shows that it would accept a learner.
        pillar = {"adjust_deployment": False, **pillar}
        (self._pillar / "declared.sls").write_text(json.dumps({"metalk8s_expand": pillar}))
