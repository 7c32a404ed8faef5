"""Create and restore the lab's cluster, copy files to its hosts, and verify a run's result."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path

from bench.expansion.lab import (
    BOOTSTRAP,
    BOOTSTRAP_ADDRESS,
    ENVIRONMENT,
    LAB,
    METALK8S_NODES,
    NODES,
    NODES_BY_NAME,
    run_lab,
    run_on,
    succeeds,
    wait_until,
)
from tests.lab.hosts import EXEC, PILLAR

HERE = Path(__file__).parent
SCRIPTS = ("pack-config.sh", "keys.sh", "sign.sh", "host.sh", "ssh-script.sh")
# Where the scripts are installed on the hosts.
SCRIPT_DIRECTORY = "/root/bench"
FRESH_SNAPSHOT = "fresh"
COMMON_IMAGES = ("pause", "kube-proxy", "flannel", "busybox")
CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
# The container images that a node needs, by its comma-separated roles.
IMAGES = {
    "master,etcd": (*COMMON_IMAGES, *CONTROL_PLANE),
    "infra": (*COMMON_IMAGES, "coredns"),
    "node": COMMON_IMAGES,
}
# After a rollback, the Salt master's twelve workers load their modules on their first requests,
# which takes eight CPU seconds in total. A long-running master has already paid that cost, so this
# script keeps it out of the measurement.
WARM_UP_MASTER = f"""
import salt.client
client = salt.client.LocalClient()
for _ in range(2):
    for _ in range(11):
        client.cmd_async("{BOOTSTRAP}", "pillar.items")
    client.cmd("{BOOTSTRAP}", "pillar.items")
"""
ETCD_CA = "/etc/kubernetes/pki/etcd/ca.crt"
ETCD_CERT = "/etc/kubernetes/pki/etcd/healthcheck-client.crt"
ETCD_KEY = "/etc/kubernetes/pki/etcd/healthcheck-client.key"
ETCD_CREDENTIALS = (ETCD_CA, ETCD_CERT, ETCD_KEY)
ETCDCTL = (
    "etcdctl",
    f"--endpoints=https://{BOOTSTRAP_ADDRESS}:2379",
    f"--cacert={ETCD_CA}",
    f"--cert={ETCD_CERT}",
    f"--key={ETCD_KEY}",
)


def create_lab() -> None:
    """Create a lab with a bootstrap node and four unprovisioned hosts, and take a snapshot of it.

    The bootstrap node also gets the scripts and configuration archives that the baselines use.
    """
    run_lab("destroy")
    run_lab("up", "--nodes", str(len(NODES)), timeout=3600)
    for name in SCRIPTS:
        install_executable(BOOTSTRAP, (HERE / name).read_bytes(), f"{SCRIPT_DIRECTORY}/{name}")
    run_on(BOOTSTRAP, "bash", f"{SCRIPT_DIRECTORY}/pack-config.sh", SCRIPT_DIRECTORY)
    run_lab("snapshot", FRESH_SNAPSHOT)


def create_metalk8s_lab() -> None:
    """Create a lab that imitates MetalK8s's Salt states, and take a snapshot of it.

    It has a bootstrap node and six unprovisioned hosts, which are declared in the pillar.
    """
    run_lab("destroy")
    run_lab("up", "--nodes", str(len(METALK8S_NODES)), timeout=3600, tree="134")
    for node in METALK8S_NODES[len(NODES) :]:
        entry = f"    {node.name}:\n      profile: worker\n      address: {node.address}\n"
        run_on(BOOTSTRAP, "tee", "--append", PILLAR, data=entry)
    run_lab("snapshot", FRESH_SNAPSHOT)


def restore() -> None:
    """Roll the lab back to its initial snapshot, wait until it is ready, and warm up Salt."""
    run_lab("rollback", FRESH_SNAPSHOT)
    wait_until("the API", lambda: succeeds(BOOTSTRAP, "kubectl", "get", "--raw", "/readyz"))
    wait_until("Salt's master", lambda: succeeds(BOOTSTRAP, "salt", "bootstrap", "test.ping"))
    wait_until(
        "the Pods of the bootstrap node",
        lambda: succeeds(
            BOOTSTRAP,
            *("kubectl", "wait", "--for=condition=Ready", "pod", "--all"),
            *("--namespace=kube-system", f"--field-selector=spec.nodeName={BOOTSTRAP}"),
            "--timeout=60s",
        ),
    )
    run_on(BOOTSTRAP, *EXEC, "/opt/salt/bin/python3", "-c", WARM_UP_MASTER)


def verify(names: Sequence[str]) -> None:
    """Raise ``RuntimeError`` unless the named nodes have fully joined the cluster.

    Each must be Ready. Each control-plane node must also have a ready API server and be a healthy,
    voting etcd member. Every scenario that adds nodes has to pass this same check.
    """
    nodes = json.loads(run_on(BOOTSTRAP, "kubectl", "get", "nodes", "--output=json"))["items"]
    ready = {node["metadata"]["name"] for node in nodes if is_ready(node)}
    masters = [name for name in names if "master" in NODES_BY_NAME[name].roles]
    problems = [f"{name} is not Ready" for name in names if name not in ready]
    members = json.loads(run_on(BOOTSTRAP, *ETCDCTL, "member", "list", "--write-out=json"))[
        "members"
    ]
    problems += find_member_problems(members, [BOOTSTRAP, *masters])
    if problems:
        raise RuntimeError(f"the run finished, but {'; '.join(problems)}")
    run_on(BOOTSTRAP, *ETCDCTL, "endpoint", "health", "--cluster")
    for name in masters:
        url = f"https://{NODES_BY_NAME[name].address}:6443/readyz"
        run_on(
            BOOTSTRAP, "curl", "--fail", "--silent", "--cacert", "/etc/kubernetes/pki/ca.crt", url
        )


def is_ready(node: dict[str, object]) -> bool:
    """Return whether a Node object has the condition Ready."""
    status = node.get("status")
    conditions = status.get("conditions", ()) if isinstance(status, dict) else ()
    return any(
        condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions
    )


def find_member_problems(members: Sequence[dict[str, object]], names: Sequence[str]) -> list[str]:
    """Return an error message, in a list, unless etcd has exactly the voting members ``names``."""
    voters = sorted(str(member.get("name")) for member in members if not member.get("isLearner"))
    if voters == sorted(names) and len(members) == len(names):
        return []
    return [f"etcd has the voters {', '.join(voters)} among {len(members)} members"]


def install_executable(host: str, content: bytes, path: str) -> None:
    """Write an executable file on a host."""
    _run(host, ["install", "-D", "-m", "0755", "/dev/stdin", path], content)


def read_archive(host: str, *arguments: str) -> bytes:
    """Create a tar archive on a host, passing ``arguments`` to tar, and return its bytes."""
    return _run(host, ["tar", "-cf", "-", *arguments], b"")


def unpack_archive(host: str, archive: bytes, directory: str) -> None:
    """Unpack an archive on a host."""
    run_on(host, "mkdir", "-p", directory)
    _run(host, ["tar", "-C", directory, "-xf", "-"], archive)


def _run(host: str, command: Sequence[str], data: bytes) -> bytes:
    return subprocess.run(
        [LAB, "exec", host, "--", *command],
        env=ENVIRONMENT,
        input=data,
        stdout=subprocess.PIPE,
        timeout=300,
        check=True,
    ).stdout
