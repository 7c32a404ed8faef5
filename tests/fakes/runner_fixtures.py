"""Fixtures that call the runner plugin on a fake cluster."""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import mock
import pytest
import salt.config
import salt.pillar

# The runner imports this on first use, when it could keep the patched run_host_preflight for good.
import metalk8s_expand.commands.preflight  # noqa: F401
from metalk8s_expand.commands.status import DEPLOY_NODE_SLS_PATH
from metalk8s_expand.deployments.cluster_wide import saltenv_inspector
from metalk8s_expand.deployments.metalk8s.adjustments.inspection import Inspection
from metalk8s_expand.operations.expansion.planning import host_conflicts, node_diagnosis
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.operations.removal.planning import discovery
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.salt.salt_ssh import SaltSsh
from metalk8s_expand.platform.ssh import client as ssh_command
from metalk8s_expand.platform.ssh.diagnosis import build_error
from metalk8s_expand.platform.ssh.failures import SSHFailure
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.inventories import LIVES
from tests.fakes.kube import FakeKube
from tests.fakes.orchestrations import FakeOrchestrations
from tests.fakes.runner import PILLAR, RunnerCalls
from tests.fakes.runner_scenarios import MakeRunner

OPTIONS = salt.config.master_config(None)


@pytest.fixture
def no_other_runners() -> Iterator[None]:
    """Hide the ``salt-run`` of other tests on this machine."""
    with mock.patch.object(running_jobs, "list_runners", return_value=[]):
        yield


@pytest.fixture
def child_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace a runner's processes: hosts refuse SSH, and ``status`` finds nothing to adjust."""

    def refuse(target, *arguments):
        raise build_error(target, SSHFailure("connection-refused", "connection refused"))

    child = SimpleNamespace(is_done=lambda wait_s: True, result=Inspection, cancel=lambda: None)
    monkeypatch.setattr(saltenv_inspector, "ChildCall", lambda *_, **__: child)
    monkeypatch.setattr(ssh_command, "_run", refuse)


@pytest.fixture
def missing_files() -> Iterator[dict[str, Any]]:
    """Return a dictionary in which a test sets, by node name, missing files or an SSH error.

    Every other host has all its deployed files.
    """
    responses: dict[str, Any] = {}

    def find_missing_files(cluster: Any, settings: Any, files: Any) -> dict[str, Any]:
        return {name: responses.get(name, []) for name in files}

    with (
        mock.patch.object(host_conflicts, "find_missing_files", find_missing_files),
        mock.patch.object(node_diagnosis, "find_missing_files", find_missing_files),
    ):
        yield responses


@pytest.fixture
def make_runner(
    tmp_path: Path,
    clock: FakeClock,
    rendered_pillars,
    no_other_runners,
    missing_files,
    child_processes,
) -> MakeRunner:
    """Return a factory for runners, which takes Nodes, a pillar and additional master options."""

    def make(
        *nodes: dict[str, Any], pillar: Any = PILLAR, connect: Any = None, **more: Any
    ) -> RunnerCalls:
        (tmp_path / "pillar").mkdir(exist_ok=True)
        top = {"base": {"lab_master": ["declared"]}}
        (tmp_path / "pillar" / "top.sls").write_text(json.dumps(top))
        declared = {} if pillar is None else {"metalk8s_expand": pillar}
        (tmp_path / "pillar" / "declared.sls").write_text(json.dumps(declared))
        deployment = tmp_path / "tree" / DEPLOY_NODE_SLS_PATH
        deployment.parent.mkdir(parents=True, exist_ok=True)
        deployment.touch()
        opts = copy.deepcopy(OPTIONS)
        values = {"id": "lab_master", "cachedir": str(tmp_path / "cache"), "extension_modules": str(tmp_path / "ext"),
                  "file_roots": {"metalk8s-2.0": [str(tmp_path / "tree")]},
                  "pillar_roots": {"base": [str(tmp_path / "pillar")]}, **more}  # fmt: skip
        # The fake hosts are known. A test with a real sshd has its own key directory.
        if "key_directory" not in (pillar or {}):
            (tmp_path / "known_hosts").write_text("* ssh-ed25519 AAAA\n")
            opts["known_hosts_file"] = str(tmp_path / "known_hosts")
        opts.update(values)
        kube = FakeKube(*nodes)
        kube.coredns = {
            "metadata": {"name": "coredns"},
            "spec": {"replicas": 2},
            "status": {"availableReplicas": 2},
        }
        cluster = FakeCluster(opts, kube)
        return RunnerCalls.on(opts, clock, connect or (lambda opts: cluster))

    return make


def pass_host_checks(cluster, nodes, *arguments, **keywords) -> PreflightResult:
    """Stand in for the preflight: every host is reachable and blank."""
    return PreflightResult({node.name: {"leftovers": []} for node in nodes})


def identify_host(cluster, settings, contact, mode):
    """Return what the host of a deployed node without an API server reports to a removal."""
    return {**LIVES, "names": [contact.name], "api_server": False}


@pytest.fixture
def jobs_of(patches: ExitStack) -> Callable[[RunnerCalls], FakeOrchestrations]:
    """Return a function that makes a runner's hosts pass all checks, and fakes their deployments."""

    def fake_deployments(runner: RunnerCalls) -> FakeOrchestrations:
        jobs = FakeOrchestrations(runner.clock, runner.cluster.deployed)
        for owner, name, value in (
            (FakeCluster, "orchestrations", jobs),
            (SaltSsh, "create_shared_files", None),
            (host_reset, "apply_action", ([], [])),
            (discovery, "read_master_fingerprint", compute_fingerprint(LIVES["master_key"])),
            (discovery, "find_api_server_problems", []),
            (discovery, "connect_to_remaining_members", runner.cluster.etcd),
        ):
            patches.enter_context(mock.patch.object(owner, name, return_value=value))
        patches.enter_context(mock.patch.object(host_reset, "run_action", identify_host))
        patches.enter_context(
            mock.patch.object(preflight_hosts, "run_host_preflight", pass_host_checks)
        )
        return jobs

    return fake_deployments
