"""Run one runner function in its own process: ``python -m bench.command DIRECTORY FUNCTION``.

The API server, etcd, the pillar and the file server are real. Minions, SSH and orchestrations are
fakes that respond at once. ``DIRECTORY`` is the one that ``bench.fleet`` has set up.

The process prints the name of each node that ``expand`` deploys, and continues when it reads a line
from standard input. Its last line is JSON with the costs.
"""

from __future__ import annotations

import itertools
import json
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import salt.config
import salt.runner
import urllib3

from bench.master import EMPTY_SLS, SALTENV
from bench.planning import MeasuredCluster
from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.kubernetes.lease import LeaseClient
from metalk8s_expand.clients.salt import cache, running_jobs
from metalk8s_expand.clients.salt.minions import GATHER_JOB_TIMEOUT_S, RESPONSE_TIMEOUT_S
from metalk8s_expand.clients.salt.pillar import read_declared_pillar
from metalk8s_expand.clients.salt.pillar_overlay import PillarOverlay
from metalk8s_expand.clients.salt.saltenv import ORCHESTRATION
from metalk8s_expand.cluster.access import ClusterAccess, build_access
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.errors import StoppedError
from metalk8s_expand.etcd.client import Credentials
from metalk8s_expand.expansion import node_conditions, operation, planner
from metalk8s_expand.nodes import roles
from metalk8s_expand.preflight import hosts
from metalk8s_expand.preflight.findings import PreflightResult
from tests.fakes.minions import live_minions
from tests.fakes.orchestrations import SUCCESS
from tests.fakes.runner import RunnerCalls

# The only function that deploys nodes.
EXPAND = "expand"
# Not a runner function: an empty orchestration, which is Salt's overhead for each deployment.
ORCHESTRATE = "orchestrate"
# Not a runner function: an ``expand`` with one unresponsive minion, up to its host checks.
DECIDE = "decide"


class MeasuredFleet(MeasuredCluster):
    """A cluster that uses the benchmark's etcd."""

    def access(self) -> ClusterAccess:
        """Return the clients, with the certificate that the API server uses for etcd."""
        pki = Path(self.opts["root_dir"]).parent / "pki"
        client = pki / "apiserver-etcd-client"
        credentials = Credentials(f"{pki}/etcd/ca.crt", f"{client}.crt", f"{client}.key")
        return build_access(
            self.kube, self.kube.nodes(roles.format_label_key(roles.ETCD)), credentials
        )


class ShortPauses(Clock):
    """A clock for an expansion without deployments, whose scheduler has nothing to wait for."""

    def sleep(self, seconds: float) -> None:
        """Sleep for a tenth of the time."""
        super().sleep(seconds / 10)


class Deployments:
    """Fake orchestrations. The parent process makes each node Ready instead."""

    # When the first deployment started, on the monotonic clock.
    first_started: float | None = None

    def __init__(self, opts: Mapping[str, Any], declared: int = 0) -> None:
        self._job_ids = itertools.count(1)

    def generate_job_id(self) -> str:
        return str(next(self._job_ids))

    def start(
        self,
        jid: str,
        sls: str,
        saltenv: str,
        pillar: Mapping[str, Any],
        exclude: Sequence[str] = (),
    ) -> None:
        """Ask the parent process to make the node Ready, and wait until it has."""
        if sls == ORCHESTRATION:
            Deployments.first_started = Deployments.first_started or time.monotonic()
            print(pillar["orchestrate"]["node_name"], flush=True)
            sys.stdin.readline()

    def result(self, jid: str) -> Any:
        return SUCCESS

    def pop_started_states(self, jid: str) -> list[str]:
        return []

    def forget_states(self, jid: str) -> None:
        pass

    def is_running(self, jid: str) -> bool:
        return False


class Observer:
    """Records this process's API responses and lock renewals."""

    def __init__(self) -> None:
        # The size of each response, in bytes.
        self.response_sizes: list[int] = []
        # When each write of the Lease was sent, and when its response arrived.
        self.renewals: list[tuple[float, float]] = []

    @property
    def silence(self) -> float:
        """The longest time for which the run relied on one renewal of its lock, in seconds.

        It lasts from sending one renewal until the response to the next.
        """
        pairs = itertools.pairwise(self.renewals)
        return max((done - sent for (sent, _), (_, done) in pairs), default=0.0)

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe the clients of this process."""
        pool = urllib3.HTTPConnectionPool
        send = pool.urlopen

        def urlopen(*arguments: Any, **options: Any) -> Any:
            response = send(*arguments, **options)
            self.response_sizes.append(len(response.data))
            return response

        with ExitStack() as stack:
            stack.enter_context(mock.patch.object(pool, "urlopen", urlopen))
            for name in ("create", "update"):
                write = self._timed(getattr(LeaseClient, name))
                stack.enter_context(mock.patch.object(LeaseClient, name, write))
            yield

    def _timed(self, write: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*arguments: Any) -> Any:
            sent = time.monotonic()
            stored = write(*arguments)
            self.renewals.append((sent, time.monotonic()))
            return stored

        return timed


def main(directory: str, function: str) -> None:
    """Run the function, and print its costs."""
    opts = salt.config.master_config(str(Path(directory) / "salt" / "master"))
    opts["grains"] = {}
    if function == ORCHESTRATE:
        print(json.dumps({"cpu": _orchestrate(opts)}), flush=True)
        return
    clock = ShortPauses() if function == EXPAND else Clock()
    calls = RunnerCalls.on(opts, clock, MeasuredFleet.from_opts)
    if function == DECIDE:
        print(json.dumps(_decide(calls)), flush=True)
        return
    with _without_hosts():
        if function == EXPAND:
            # Import everything first, so that imports do not count as a cost per node.
            calls.plan()
        observer = Observer()
        cpu_before = time.process_time()
        started = time.monotonic()
        with observer.observing():
            result = getattr(calls, function)()
        # Salt prints the result, as kubectl does.
        printed = json.dumps(result)
    costs = {
        "cpu": time.process_time() - cpu_before,
        "memory": _read_peak_memory(),
        "requests": len(observer.response_sizes),
        "read": sum(observer.response_sizes),
        "printed": len(printed),
        "first": (Deployments.first_started or started) - started,
        "report": _measure_newest_file(opts, "report-*.json*"),
        "page": _measure_newest_file(opts, "report-*.html"),
        "problem": result.get("refusal") or result.get("error") or _describe_failure(result),
    }
    print(json.dumps(costs), flush=True)


def _decide(calls: RunnerCalls) -> dict[str, Any]:
    """Return the longest gap between lock renewals, and the nodes that the run inspected by SSH."""
    minions = live_minions()
    unresponsive = next(iter(read_declared_pillar(calls.opts)["nodes"]))
    observer = Observer()
    suspects: list[str] = []

    def run_job(names: Sequence[str], *_: object) -> dict[str, bool]:
        if unresponsive in names:
            time.sleep(RESPONSE_TIMEOUT_S + GATHER_JOB_TIMEOUT_S)
        return {name: True for name in names if name != unresponsive}

    def find_missing_files(
        cluster: object, declared: object, files: Sequence[str]
    ) -> dict[str, list[str]]:
        suspects.extend(files)
        return {name: [] for name in files}

    with (
        _without_hosts(),
        mock.patch.object(minions, "run_job", run_job),
        mock.patch.object(MeasuredFleet, "minions", return_value=minions),
        mock.patch.object(planner, "find_missing_files", find_missing_files),
        mock.patch.object(node_conditions, "find_missing_files", find_missing_files),
        mock.patch.object(
            hosts, "run_host_preflight", side_effect=StoppedError("the plan is complete")
        ),
        observer.observing(),
        suppress(StoppedError),
    ):
        calls.expand()
    return {"silence": observer.silence, "suspects": suspects}


def _orchestrate(opts: Mapping[str, Any]) -> float:
    """Return the CPU seconds of an empty orchestration for a declared node."""
    declared = read_declared_pillar(opts)["nodes"]
    name = next(iter(declared))
    overlay = PillarOverlay(opts, len(declared)).options(name)
    client = salt.runner.RunnerClient({**opts, **overlay})
    before = time.process_time()
    result = client.functions["state.orchestrate"](
        EMPTY_SLS, saltenv=SALTENV, pillar={"orchestrate": {"node_name": name}}
    )
    cpu_s = time.process_time() - before
    client.destroy()
    if result["retcode"]:
        raise RuntimeError(f"the orchestration failed: {result}")
    return cpu_s


def _measure_newest_file(opts: Mapping[str, Any], pattern: str) -> float:
    """Return the size in MB of the newest matching file in the cache, or 0."""
    files = sorted(cache.ensure_directory(opts).glob(pattern))
    return files[-1].stat().st_size / 1e6 if files else 0.0


@contextmanager
def _without_hosts() -> Iterator[None]:
    """Fake everything that contacts hosts or looks at this machine's other processes."""
    with ExitStack() as stack:
        for owner, name, value in (
            (running_jobs, "list_runners", lambda opts: []),
            (
                hosts,
                "run_host_preflight",
                lambda _cluster, nodes, *_: PreflightResult(
                    {node.name: {"leftovers": []} for node in nodes}
                ),
            ),
            (planner, "find_missing_files", _fail_on_unhealthy_nodes),
            (node_conditions, "find_missing_files", _fail_on_unhealthy_nodes),
            (operation, "Orchestrations", Deployments),
        ):
            stack.enter_context(mock.patch.object(owner, name, value))
        yield


def _fail_on_unhealthy_nodes(
    cluster: ClusterContext, declared: object, files: Mapping[str, object]
) -> None:
    raise RuntimeError(f"these Nodes are not healthy: {', '.join(files)}")


def _describe_failure(result: Mapping[str, Any]) -> object:
    """Return the notes of a run that failed, and the first error of its nodes."""
    if not result.get("retcode"):
        return None
    errors = [node["error"] for node in result.get("nodes", ()) if node["error"]]
    return [*result.get("notes", ())[-5:], *errors[:1]]


def _read_peak_memory() -> float:
    """Return the peak memory in MB. ``getrusage`` would include that of the parent process."""
    match = re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())
    assert match is not None
    return int(match[1]) / 1024


if __name__ == "__main__":
    main(*sys.argv[1:])
