"""Run commands on the hosts of the benchmark's dedicated lab, and measure their CPU time."""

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
    """An unprovisioned lab host, and the roles with which it joins the cluster."""

    name: str
    address: str
    # Comma-separated, such as "master,etcd".
    roles: str

    @property
    def argument(self) -> str:
        """The node as a command-line argument of ssh-script.sh: ``NAME=ADDRESS=ROLES``."""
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
BOOTSTRAP_ADDRESS = "10.200.0.10"


@dataclass
class Run:
    """The elapsed time, CPU time and API downtime of one run of a scenario."""

    # Elapsed wall-clock time.
    seconds: float = 0.0
    # CPU seconds by host name. Empty if they were not measured.
    cpu_by_host: dict[str, float] = field(default_factory=dict)
    # The longest gap between successful Kubernetes API writes, or 0 if no client was writing.
    write_gap_s: float = 0.0

    @property
    def cpu_total(self) -> float:
        return sum(self.cpu_by_host.values())


def run_lab(*arguments: str, timeout: float = 900, tree: str = "own") -> None:
    """Run ``./lab/lab`` with these arguments. Raise ``CalledProcessError`` if it fails.

    ``tree`` selects the Salt states that ``up`` installs: "own" for this project's standalone
    deployment, or "134" for the imitation of MetalK8s 134.
    """
    environment = {**ENVIRONMENT, "LAB_TREE": tree}
    subprocess.run([LAB, *arguments], env=environment, timeout=timeout, check=True)


def run_on(host: str, *command: str, data: str | None = None, timeout: float = 120) -> str:
    """Run a command on a host and return its standard output."""
    return run_process(host, *command, data=data, timeout=timeout).stdout


def run_process(
    host: str, *command: str, data: str | None = None, timeout: float
) -> subprocess.CompletedProcess[str]:
    """Run a command on a host. Raise ``RuntimeError`` with the end of its output if it fails."""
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
    return process


def wait_until(
    description: str, is_met: Callable[[], bool], timeout: float = WAIT_TIMEOUT_S
) -> None:
    """Poll ``is_met`` every second. Raise ``RuntimeError`` if it is still false at the timeout."""
    deadline = time.monotonic() + timeout
    while not is_met():
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited {timeout:.0f} s for {description}")
        time.sleep(1)


def succeeds(host: str, *command: str) -> bool:
    """Return whether a command succeeds on a host within two minutes."""
    try:
        run_on(host, *command)
    except (RuntimeError, subprocess.TimeoutExpired):
        return False
    return True


@contextmanager
def measure_run(*hosts: str, port: int = 0) -> Iterator[Run]:
    """Measure the block's elapsed seconds, and the CPU seconds that ``hosts`` use meanwhile.

    If ``port`` is set, a client on the bootstrap node continuously writes to the Kubernetes API on
    that port, and the longest gap between successful writes is recorded. The yielded ``Run`` is
    filled in when the block exits.
    """
    run = Run()
    client = writing(port, ENVIRONMENT) if port else nullcontext(Written())
    with client as written:
        before = {host: read_cpu_seconds(host) for host in hosts}
        started = time.perf_counter()
        yield run
        run.seconds = time.perf_counter() - started
        run.cpu_by_host = {host: read_cpu_seconds(host) - before[host] for host in hosts}
    run.write_gap_s = written.longest_pause


def read_cpu_seconds(host: str) -> float:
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
