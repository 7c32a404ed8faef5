"""Cluster states and helpers that the tests of several runner functions share."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import mock

from metalk8s_expand.cluster.context import VERSION_ANNOTATION, ClusterContext
from metalk8s_expand.operations.expansion import workflow
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.runs.reports.report import NodeReport
from tests.fakes.minions import live_minions
from tests.fakes.runner import PILLAR, RunnerCalls, node

MakeRunner = Callable[..., RunnerCalls]


# No SSH server listens there, so the check of the host fails immediately. The connection to an
# address without a host would fail after ten seconds.
CLOSED = {"host": "127.0.0.1", "port": 1}
WITHOUT_SSH: dict[str, Any] = {
    **PILLAR,
    "nodes": {**PILLAR["nodes"], "w-1": {**PILLAR["nodes"]["w-1"], "ssh": CLOSED}},
}


def unreachable(opts: Any, error: Exception | None = None) -> ClusterContext:
    """Return a cluster with live minions, whose API raises ``error`` or else fails the test."""
    minions = live_minions()

    class WithoutApi(ClusterContext):
        @property
        def kube(self) -> Any:
            raise error or AssertionError("the API was contacted")

        def minions(self, resends: bool = True) -> Any:
            return minions

    return WithoutApi(opts)


BOOTSTRAP = """\
apiVersion: metalk8s.scality.com/v1alpha3
kind: BootstrapConfiguration
networks: {controlPlane: {cidr: 192.0.2.0/24}, workloadPlane: {cidr: [10.3.0.0/24]}, pods: 10.244.0.0/16}
proxies: {http: "http://ops:s3cret@proxy:3128"}
ca: {minion: boot}
archives: [/srv/scality/metalk8s-2.0]
"""
NAMES_ONLY = {"nodes": {"w-1": {"profile": "worker", "address": "192.0.2.3"}}}


def on_metalk8s(
    make_runner: MakeRunner, tmp_path: Path, pillar: Any, file: str = BOOTSTRAP, **more: Any
) -> RunnerCalls:
    """Return a runner on a master that has MetalK8s's bootstrap.yaml and version annotation."""
    path = tmp_path / "bootstrap.yaml"
    path.write_text(file)
    runner = make_runner(pillar=pillar, ext_pillar=[{"metalk8s": str(path)}], **more)
    annotations = {VERSION_ANNOTATION: "2.0"}
    namespace = {"metadata": {"name": "kube-system", "annotations": annotations}}
    runner.cluster.kube.put("/api/v1/namespaces", namespace)
    return runner


@contextmanager
def operation_during_the_checks() -> Iterator[None]:
    """Let another operation start while a run checks its hosts."""
    running: list[running_jobs.RunnerProcess] = []

    def check_hosts(*arguments: Any) -> PreflightResult:
        running.append(running_jobs.RunnerProcess(("fun=state.orchestrate",), 7, "20260101"))
        return PreflightResult()

    with (
        mock.patch.object(running_jobs, "list_runners", return_value=running),
        mock.patch.object(workflow, "check_hosts", check_hosts),
    ):
        yield


def everyone() -> list[dict[str, Any]]:
    return [node("w-1"), node("w-2"), node("i-1")]


CONTROL_PLANE: dict[str, Any] = {
    **PILLAR,
    "profiles": {"member": {"roles": ["etcd"]}},
    "nodes": {**PILLAR["nodes"], "e-1": {"profile": "member", "address": "192.0.2.9"}},
}


def steps_of(planned: dict[str, Any]) -> list[str]:
    return [step["name"] for step in planned["steps"]]


def with_one_more() -> dict[str, Any]:
    return {
        **PILLAR,
        "nodes": {**PILLAR["nodes"], "w-3": {"profile": "worker", "address": "192.0.2.6"}},
    }


def heard(runner: RunnerCalls) -> list[tuple[str, ...]]:
    """Return the bus events: the tag without the run, the state or retcode, the error class."""
    return [
        (tag.replace(f"metalk8s_expand/{runner.progress.run}/", ""), str(payload.get("state", payload.get("retcode", ""))),
         (payload.get("error") or {}).get("type", ""))
        for tag, payload in runner.bus.events
    ]  # fmt: skip


def reported(name: str, retcode: int = 0, skipped: str | None = None) -> NodeReport:
    error = {"retcode": retcode, "message": "m"} if retcode else None
    return NodeReport(name, (), error is None and skipped is None, error, skipped)


def interrupt_at(runner: RunnerCalls, path: str) -> None:
    """Send SIGTERM to this process when the run, which holds the lock, requests this path."""
    requests = iter([path])

    def interrupt(request: str) -> None:
        if path in request and runner.cluster.leases().holder and next(requests, None):
            signal.raise_signal(signal.SIGTERM)

    runner.cluster.kube.fail = interrupt


NO_SNAPSHOT = {**CONTROL_PLANE, "etcd_snapshot": {"enabled": False}}
