"""Prepare the cluster for a run, and verify the final state that all peers must reach."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path

from bench.expansion.lab import (
    ADDRESS,
    BOOTSTRAP,
    ENVIRONMENT,
    LAB,
    METALK8S_NODES,
    NODES,
    NODES_BY_NAME,
    lab,
    on,
    succeeds,
    wait_until,
)
from tests.lab.hosts import EXEC, PILLAR

HERE = Path(__file__).parent
SCRIPTS = ("kit.sh", "keys.sh", "sign.sh", "host.sh", "floor.sh")
DIRECTORY = "/root/bench"
FRESH_SNAPSHOT = "fresh"
COMMON_IMAGES = ("pause", "kube-proxy", "flannel", "busybox")
CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
# The images of a node by its roles.
IMAGES = {
    "master,etcd": (*COMMON_IMAGES, *CONTROL_PLANE),
    "infra": (*COMMON_IMAGES, "coredns"),
    "node": COMMON_IMAGES,
}
# The master has just started. Each of its twelve workers loads its modules with its first requests,
# which takes eight CPU seconds in all. A master that has run for days has done that.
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
    f"--endpoints=https://{ADDRESS}:2379",
    f"--cacert={ETCD_CA}",
    f"--cert={ETCD_CERT}",
    f"--key={ETCD_KEY}",
)


def make() -> None:
    """Create a lab with a bootstrap node, the scripts of the peers and four blank hosts."""
    lab("destroy")
    lab("up", "--nodes", str(len(NODES)), timeout=3600)
    for name in SCRIPTS:
        install(BOOTSTRAP, (HERE / name).read_bytes(), f"{DIRECTORY}/{name}")
    on(BOOTSTRAP, "bash", f"{DIRECTORY}/kit.sh", DIRECTORY)
    lab("snapshot", FRESH_SNAPSHOT)


def make_metalk8s() -> None:
    """Create a lab whose master serves the imitation of MetalK8s, with six declared blank hosts."""
    lab("destroy")
    lab("up", "--nodes", str(len(METALK8S_NODES)), timeout=3600, tree="134")
    for node in METALK8S_NODES[len(NODES) :]:
        entry = f"    {node.name}:\n      profile: worker\n      address: {node.address}\n"
        on(BOOTSTRAP, "tee", "--append", PILLAR, data=entry)
    lab("snapshot", FRESH_SNAPSHOT)


def restore() -> None:
    """Restore the bootstrap node and the blank hosts, and wait until the cluster is idle."""
    lab("rollback", FRESH_SNAPSHOT)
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
    on(BOOTSTRAP, *EXEC, "/opt/salt/bin/python3", "-c", WARM_UP_MASTER)


def verify(names: Sequence[str]) -> None:
    """Raise ``RuntimeError`` unless the nodes are Ready and the control plane is complete.

    All etcd members vote and are healthy, and the API server of each master is ready.
    """
    nodes = json.loads(on(BOOTSTRAP, "kubectl", "get", "nodes", "--output=json"))["items"]
    ready = {node["metadata"]["name"] for node in nodes if is_ready(node)}
    masters = [name for name in names if "master" in NODES_BY_NAME[name].roles]
    problems = [f"{name} is not Ready" for name in names if name not in ready]
    members = json.loads(on(BOOTSTRAP, *ETCDCTL, "member", "list", "--write-out=json"))["members"]
    problems += member_problems(members, [BOOTSTRAP, *masters])
    if problems:
        raise RuntimeError(f"the run finished, but {'; '.join(problems)}")
    on(BOOTSTRAP, *ETCDCTL, "endpoint", "health", "--cluster")
    for name in masters:
        url = f"https://{NODES_BY_NAME[name].address}:6443/readyz"
        on(BOOTSTRAP, "curl", "--fail", "--silent", "--cacert", "/etc/kubernetes/pki/ca.crt", url)


def is_ready(node: dict[str, object]) -> bool:
    """Return whether a Node object has the condition Ready."""
    status = node.get("status")
    conditions = status.get("conditions", ()) if isinstance(status, dict) else ()
    return any(
        condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions
    )


def member_problems(members: Sequence[dict[str, object]], names: Sequence[str]) -> list[str]:
    """Return a problem unless the members are exactly the named voters."""
    voters = sorted(str(member.get("name")) for member in members if not member.get("isLearner"))
    if voters == sorted(names) and len(members) == len(names):
        return []
    return [f"etcd has the voters {', '.join(voters)} among {len(members)} members"]


def install(host: str, content: bytes, path: str) -> None:
    """Write an executable file on a host."""
    _run(host, ["install", "-D", "-m", "0755", "/dev/stdin", path], content)


def read(host: str, *arguments: str) -> bytes:
    """Run ``tar`` with these arguments on a host, and return the archive."""
    return _run(host, ["tar", "-cf", "-", *arguments], b"")


def unpack(host: str, archive: bytes, directory: str) -> None:
    """Unpack an archive on a host."""
    on(host, "mkdir", "-p", directory)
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
