"""Run one runner function in a process of its own: ``python -m bench.command DIRECTORY FUNCTION``.

The API, etcd, the pillar and the file server are real. Salt's minions, the hosts over SSH and the
orchestrations are not: they answer at once. ``DIRECTORY`` is that of ``bench.fleet``.

The process prints the name of each node that an ``expand`` deploys, and continues after a line on
its standard input. The last line is JSON with the costs.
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

# Nodes are deployed by this function alone.
EXPAND = "expand"
# Stands for an orchestration without a state: Salt's work for each deployment on the master.
ORCHESTRATE = "orchestrate"
# Stands for an ``expand`` with one silent minion, up to its checks of hosts.
DECIDE = "decide"


class MeasuredFleet(MeasuredCluster):
    """A cluster with the etcd of the measurement."""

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
    """Orchestrations that do nothing: the parent process makes the node Ready."""

    # The time at which the first one started.
    first: float | None = None

    def __init__(self, opts: Mapping[str, Any], declared: int = 0) -> None:
        self._numbers = itertools.count(1)

    def generate_job_id(self) -> str:
        """Return the ID of the next job."""
        return str(next(self._numbers))

    def start(self, jid: str, sls: str, saltenv: str, pillar: Mapping[str, Any]) -> None:
        """Return when the node is Ready."""
        if sls == ORCHESTRATION:
            Deployments.first = Deployments.first or time.monotonic()
            print(pillar["orchestrate"]["node_name"], flush=True)
            sys.stdin.readline()

    def result(self, jid: str) -> Any:
        """Return the result of a deployment that succeeded."""
        return SUCCESS

    def pop_started_states(self, jid: str) -> list[str]:
        """Return no state."""
        return []

    def forget_states(self, jid: str) -> None:
        """Forget nothing: there are no events."""

    def is_running(self, jid: str) -> bool:
        """Return that the job has ended."""
        return False


class Observer:
    """The size of each answer of the API, and the times of each write of the lock."""

    def __init__(self) -> None:
        self.answers: list[int] = []
        self.renewals: list[tuple[float, float]] = []

    @property
    def silence(self) -> float:
        """The longest time that a run had to live on one confirmation of its lock, in seconds.

        It begins before a renewal is sent, and ends with the answer to the next one.
        """
        pairs = itertools.pairwise(self.renewals)
        return max((done - sent for (sent, _), (_, done) in pairs), default=0.0)

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe the clients of this process."""
        pool = urllib3.HTTPConnectionPool
        send = pool.urlopen

        def urlopen(*arguments: Any, **options: Any) -> Any:
            answer = send(*arguments, **options)
            self.answers.append(len(answer.data))
            return answer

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
    """Run the function, and print what it has cost."""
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
            # Imports are no part of the costs of each node.
            calls.plan()
        observer, before, began = Observer(), time.process_time(), time.monotonic()
        with observer.observing():
            answer = getattr(calls, function)()
        # Salt prints the answer, as kubectl does.
        printed = json.dumps(answer)
    costs = {
        "cpu": time.process_time() - before,
        "memory": _peak(),
        "requests": len(observer.answers),
        "read": sum(observer.answers),
        "printed": len(printed),
        "first": (Deployments.first or began) - began,
        "report": _newest(opts, "report-*.json*"),
        "page": _newest(opts, "report-*.html"),
        "problem": answer.get("refusal") or answer.get("error") or _failure(answer),
    }
    print(json.dumps(costs), flush=True)


def _decide(calls: RunnerCalls) -> dict[str, Any]:
    """Return how long a run lived on one renewal of its lock, and the nodes that it waited for."""
    minions, silent = live_minions(), next(iter(read_declared_pillar(calls.opts)["nodes"]))
    observer, suspects = Observer(), list[str]()

    def ask(names: Sequence[str], *_: object) -> dict[str, bool]:
        if silent in names:
            time.sleep(RESPONSE_TIMEOUT_S + GATHER_JOB_TIMEOUT_S)
        return {name: True for name in names if name != silent}

    def absent_files(world: object, declared: object, files: Sequence[str]) -> dict[str, list[str]]:
        suspects.extend(files)
        return {name: [] for name in files}

    with (
        _without_hosts(),
        mock.patch.object(minions, "run_job", ask),
        mock.patch.object(MeasuredFleet, "minions", return_value=minions),
        mock.patch.object(planner, "find_missing_files", absent_files),
        mock.patch.object(node_conditions, "find_missing_files", absent_files),
        mock.patch.object(hosts, "run_host_preflight", side_effect=StoppedError("it has decided")),
        observer.observing(),
        suppress(StoppedError),
    ):
        calls.expand()
    return {"silence": observer.silence, "suspects": suspects}


def _orchestrate(opts: Mapping[str, Any]) -> float:
    """Return the CPU seconds of an orchestration for a declared node that has no state."""
    declared = read_declared_pillar(opts)["nodes"]
    name = next(iter(declared))
    own = PillarOverlay(opts, len(declared)).options(name)
    client = salt.runner.RunnerClient({**opts, **own})
    before = time.process_time()
    answer = client.functions["state.orchestrate"](
        EMPTY_SLS, saltenv=SALTENV, pillar={"orchestrate": {"node_name": name}}
    )
    taken = time.process_time() - before
    client.destroy()
    if answer["retcode"]:
        raise RuntimeError(f"the orchestration failed: {answer}")
    return taken


def _newest(opts: Mapping[str, Any], pattern: str) -> float:
    """Return the size in MB of the newest of these files of the master, or 0."""
    files = sorted(cache.ensure_directory(opts).glob(pattern))
    return files[-1].stat().st_size / 1e6 if files else 0.0


@contextmanager
def _without_hosts() -> Iterator[None]:
    """Replace what reaches hosts, and what other programs on this machine do."""
    with ExitStack() as stack:
        for place, name, value in (
            (running_jobs, "list_runners", lambda opts: []),
            (
                hosts,
                "run_host_preflight",
                lambda _cluster, nodes, *_: PreflightResult(
                    {node.name: {"leftovers": []} for node in nodes}
                ),
            ),
            (planner, "find_missing_files", _refuse),
            (node_conditions, "find_missing_files", _refuse),
            (operation, "Orchestrations", Deployments),
        ):
            stack.enter_context(mock.patch.object(place, name, value))
        yield


def _refuse(world: ClusterContext, declared: object, files: Mapping[str, object]) -> None:
    raise RuntimeError(f"these Nodes of the measurement are not healthy: {', '.join(files)}")


def _failure(answer: Mapping[str, Any]) -> object:
    """Return the notes of a run that failed, and the first error of its nodes."""
    if not answer.get("retcode"):
        return None
    errors = [node["error"] for node in answer.get("nodes", ()) if node["error"]]
    return [*answer.get("notes", ())[-5:], *errors[:1]]


def _peak() -> float:
    """Return the peak memory in MB; that of ``getrusage`` includes the parent process."""
    found = re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1]) / 1024


if __name__ == "__main__":
    main(*sys.argv[1:])
