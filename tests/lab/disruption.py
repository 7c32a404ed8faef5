"""Observe what a run does to the API's clients: failed connections and restarted controllers."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.lab.hosts import ENVIRONMENT, LAB, PYTHON

CLIENT = Path(__file__).with_name("proxy_client.py")
TIMEOUT_S = 120


@dataclass
class Disruption:
    """What the observed hosts have noticed of a run."""

    successful_connections: int = 0
    # The host, time and error of each.
    failed_connections: list[str] = field(default_factory=list)
    # The controller managers and schedulers that have exited, also on masters that joined meanwhile.
    restarts: list[str] = field(default_factory=list)
    # The log of the proxy, for each host on which a connection failed.
    proxy_logs: dict[str, list[str]] = field(default_factory=dict, repr=False)


@contextmanager
def observe(hosts: Sequence[str], pause_s: float = 0.2) -> Iterator[Disruption]:
    """Connect through the API proxy of each host while the block runs.

    Each host must be a node at the end of the block, and the result is complete only then.
    """
    disruption = Disruption()
    controllers = 0
    with ExitStack() as stack:
        clients = {host: stack.enter_context(_start_client(host, pause_s)) for host in hosts}
        for client in clients.values():
            assert client.stdout
            assert client.stdout.readline() == "started\n"
        yield disruption
        for host, client in clients.items():
            counts = json.loads(client.communicate(timeout=TIMEOUT_S)[0])
            assert counts["successes"], f"the API proxy of {host} has never worked"
            disruption.successful_connections += counts["successes"]
            disruption.failed_connections += [f"{host}: {error}" for error in counts["failures"]]
            disruption.restarts += [f"{host}: {process}" for process in counts["exits"]]
            if counts["proxy_log"]:
                disruption.proxy_logs[host] = counts["proxy_log"]
            controllers += counts["running"] + len(counts["exits"])
    assert controllers, "no controller manager or scheduler was found"


def assert_unnoticed(disruption: Disruption) -> None:
    """Check that no connection has failed, and that no controller has restarted."""
    print(f"\n{disruption}")
    for log in disruption.proxy_logs.values():
        print(*log, sep="\n")
    assert disruption.successful_connections
    assert not disruption.failed_connections, disruption
    assert not disruption.restarts, disruption


def _start_client(host: str, pause_s: float) -> subprocess.Popen[str]:
    command = [LAB, "exec", host, "--", PYTHON, "-c", CLIENT.read_text(), str(pause_s)]
    return subprocess.Popen(
        command, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
