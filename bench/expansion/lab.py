"""Run commands in the benchmark's own lab, and read the CPU time of its hosts."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from tests.lab.writer import Written, writing

ROOT = Path(__file__).resolve().parents[2]
LAB = str(ROOT / "lab" / "lab")
NAME = os.environ.get("METALK8S_LAB_NAME") or "metalk8s-bench"
ENVIRONMENT = {**os.environ, "METALK8S_LAB_NAME": NAME}
STATE = Path(os.environ.get("METALK8S_LAB_STATE") or f"/var/lib/metalk8s-expand-lab.{NAME}")
CGROUPS = Path("/sys/fs/cgroup")
BOOTSTRAP = "bootstrap"
SSH_KEY = STATE / "keys" / "master"
WAIT_TIMEOUT_S = 300


@dataclass(frozen=True)
class Node:
    """A blank host and the roles that it gets."""

    name: str
    address: str
    roles: str

    @property
    def argument(self) -> str:
        """Return the node as the scripts of the peers expect it."""
        return f"{self.name}={self.address}={self.roles}"


NODES = (
    Node("cp-1", "10.200.0.11", "master,etcd"),
    Node("cp-2", "10.200.0.12", "master,etcd"),
    Node("infra-1", "10.200.0.13", "infra"),
    Node("worker-1", "10.200.0.14", "node"),
)
# On the lab that imitates MetalK8s's deployment: two control-plane nodes and four workers.
METALK8S_NODES = (
    *NODES,
    Node("worker-2", "10.200.0.15", "node"),
    Node("worker-3", "10.200.0.16", "node"),
)
NODES_BY_NAME = {node.name: node for node in METALK8S_NODES}
ADDRESS = "10.200.0.10"


@dataclass
class Run:
    """One measured run: wall seconds, CPU seconds by host, and the longest gap between writes."""

    seconds: float = 0.0
    cpu: dict[str, float] = field(default_factory=dict)
    gap: float = 0.0

    @property
    def cpu_total(self) -> float:
        return sum(self.cpu.values())


def lab(*arguments: str, timeout: float = 900, tree: str = "own") -> None:
    """Run ``./lab/lab``; raise ``CalledProcessError`` if it fails.

    ``tree`` selects the deployment that the master serves after ``up``.
    """
    environment = {**ENVIRONMENT, "LAB_TREE": tree}
    subprocess.run([LAB, *arguments], env=environment, timeout=timeout, check=True)


def on(host: str, *command: str, data: str | None = None, timeout: float = 120) -> str:
    """Run a command on a host and return its output.

    Raise ``RuntimeError`` with the end of its output if it fails.
    """
    process = subprocess.run(
        [LAB, "exec", host, "--", *command],
        env=ENVIRONMENT,
        input=data,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    if process.returncode:
        output = f"{process.stdout[-2000:]}\n{process.stderr[-3000:]}"
        raise RuntimeError(
            f"{host}: {' '.join(command)[:300]}: exit code {process.returncode}\n{output}"
        )
    return process.stdout


def wait_until(what: str, is_met: Callable[[], bool], timeout: float = WAIT_TIMEOUT_S) -> None:
    """Wait until the condition holds; raise ``RuntimeError`` after ``timeout`` seconds."""
    deadline = time.monotonic() + timeout
    while not is_met():
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited {timeout:.0f} s for {what}")
        time.sleep(1)


def succeeds(host: str, *command: str) -> bool:
    """Return whether a command succeeds on a host within two minutes."""
    try:
        on(host, *command)
    except (RuntimeError, subprocess.TimeoutExpired):
        return False
    return True


@contextmanager
def measure_run(*hosts: str, port: int = 0) -> Iterator[Run]:
    """Measure the block. The result is complete once the block exits.

    With ``port`` a client on the bootstrap node writes continuously through that port.
    """
    run = Run()
    client = writing(port, ENVIRONMENT) if port else nullcontext(Written())
    with client as written:
        before = {host: cpu_seconds(host) for host in hosts}
        started = time.perf_counter()
        yield run
        run.seconds = time.perf_counter() - started
        run.cpu = {host: cpu_seconds(host) - before[host] for host in hosts}
    run.gap = written.longest_pause


def cpu_seconds(host: str) -> float:
    """Return the CPU seconds of all processes of a running host since its start."""
    lab_status = subprocess.run(
        [LAB, "status", "--json"],
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    pids = {entry["name"]: entry["pid"] for entry in json.loads(lab_status.stdout)["hosts"]}
    groups = Path(f"/proc/{pids[host]}/cgroup").read_text()
    return read_cgroup_cpu_seconds(CGROUPS, groups, f"{NAME}-{host}")


def read_cgroup_cpu_seconds(root: Path, groups: str, name: str) -> float:
    """Return the CPU seconds of a control group.

    ``groups`` is the text of ``/proc/PID/cgroup`` of a process in or below the group ``name``.
    Raise ``RuntimeError`` if no hierarchy that counts CPU time has the group.
    """
    for line in groups.splitlines():
        _, controllers, path = line.split(":", 2)
        parts = path.strip("/").split("/")
        if name not in parts:
            continue
        group_path = "/".join(parts[: parts.index(name) + 1])
        if "cpuacct" in controllers.split(","):
            return int((root / controllers / group_path / "cpuacct.usage").read_text()) / 1e9
        if not controllers:
            text = (root / group_path / "cpu.stat").read_text()
            return int(dict(line.split() for line in text.splitlines())["usage_usec"]) / 1e6
    raise RuntimeError(f"no control group {name} counts CPU time")
