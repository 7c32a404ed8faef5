"""The lab that the parts share: the imitation of MetalK8s 134, with six declared blank hosts."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

from tests.lab.hosts import (
    ENVIRONMENT,
    ETCDCTL,
    PILLAR,
    SALTENV,
    get,
    inside,
    is_true,
    kubectl,
    lab,
    on,
    until,
    wait_for_minions,
)
from tests.lab.imitation import METALK8S_134, members

NAME = os.environ.get("METALK8S_LAB_NAME") or "metalk8s-bench"
SNAPSHOT = "fresh"
TIMEOUT_S = 3600
BOOTSTRAP = "bootstrap"
MASTERS = ("cp-1", "cp-2")
NODES = (*MASTERS, "infra-1", "worker-1", "worker-2", "worker-3")
ADDRESSES = {host: f"10.200.0.{number}" for number, host in enumerate((BOOTSTRAP, *NODES), 10)}
# The lab itself declares the first four nodes.
ADDED_DECLARATIONS = "".join(
    f"    {name}:\n      profile: worker\n      address: {ADDRESSES[name]}\n" for name in NODES[4:]
)
WAIT_FOR_READY = ("kubectl", "wait", "--for=condition=Ready", "--namespace=kube-system")
SALT_MASTER = ("pod/salt-master-bootstrap", "--timeout=5m")
CONTROLLER_MANAGERS = ("pod", "--selector=component=kube-controller-manager", "--timeout=10m")
# After a rollback, the Salt master's twelve workers load their modules on their first requests,
# which takes eight CPU seconds in total. A long-running master has already paid that cost, so this
# script keeps it out of the measurement. The workers take requests in turn. One job sends them all,
# because concurrent jobs of a Salt 3006.27 minion lose each other's responses.
WARM_UP_MASTER = f"""
import salt.client
salt.client.LocalClient().cmd("{BOOTSTRAP}", ["pillar.items"] * 24, [[]] * 24, timeout=120)
"""


@contextmanager
def provide() -> Iterator[None]:
    """Create the lab, and direct the helpers of the lab tests to it while the block runs."""
    is_new = not os.environ.get("LAB_AS_IT_IS")
    with mock.patch.dict(ENVIRONMENT, METALK8S_134.settings, METALK8S_LAB_NAME=NAME):
        try:
            if is_new:
                _create()
            yield
        finally:
            if is_new and not os.environ.get("KEEP_LAB"):
                lab("destroy")


def restore() -> None:
    """Return to the cluster of one node, wait until it is ready, and warm up Salt."""
    lab("rollback", SNAPSHOT)
    until("the API", lambda: _succeeds("kubectl", "get", "--raw", "/readyz"))
    wait_for_minions(BOOTSTRAP)
    wait_for_pods = (
        *("kubectl", "wait", "--for=condition=Ready", "pod", "--all", "--timeout=60s"),
        *("--namespace=kube-system", f"--field-selector=spec.nodeName={BOOTSTRAP}"),
    )
    until("the Pods of the bootstrap node", lambda: _succeeds(*wait_for_pods))
    inside("/opt/salt/bin/python3", "-c", WARM_UP_MASTER)


def time_runner(function: str, *arguments: str) -> tuple[float, Any]:
    """Call a function with ``salt-run``, and return the elapsed seconds and its result."""
    started = time.perf_counter()
    process = on(BOOTSTRAP, "salt-run", "--out=json", function, *arguments, timeout=TIMEOUT_S)
    seconds = time.perf_counter() - started
    # Only the progress lines say why a step had to wait or was repeated.
    print(process.stderr, end="", flush=True)
    return seconds, json.loads(process.stdout)


def time_expansion(*names: str) -> tuple[float, Any]:
    """Add these nodes, or all six. Print the profile, and return the seconds and the report."""
    selection = [f"nodes={','.join(names)}"] if names else []
    seconds, report = time_runner("metalk8s_expand.expand", *selection)
    print(format_profile(seconds, report), flush=True)
    verify(names or NODES)
    return seconds, report


def time_deployment_by_hand(names: Sequence[str]) -> float:
    """Run ``deploy_node`` for one node at a time. The time starts after they are registered."""
    for name in names:
        # An operator has to loosen a hardened host for MetalK8s's own roster.
        on(name, "mount", "--options=remount,bind,exec", "/var/tmp")
        manifest = on(BOOTSTRAP, "salt-run", "metalk8s_expand.manifest", name).stdout
        kubectl("apply", "--filename=-", stdin=manifest)
    deploy = ("salt-run", "--out=json", "state.orchestrate", "metalk8s.orchestrate.deploy_node")
    started = time.perf_counter()
    for name in names:
        on(BOOTSTRAP, *WAIT_FOR_READY, *SALT_MASTER, timeout=TIMEOUT_S)
        pillar = json.dumps({"orchestrate": {"node_name": name}})
        on(BOOTSTRAP, *deploy, f"saltenv={SALTENV}", f"pillar={pillar}", timeout=TIMEOUT_S)
    # The deployment ends by killing them, and the window lasts until the cluster works again.
    on(BOOTSTRAP, *WAIT_FOR_READY, *CONTROLLER_MANAGERS, timeout=TIMEOUT_S)
    seconds = time.perf_counter() - started
    verify(names)
    return seconds


def format_profile(seconds: float, report: Any) -> str:
    """List the phases and steps of a run, with their start and duration in seconds."""
    spans = [("", phase) for phase in report["phases"]]
    for node in report["nodes"]:
        # The other entries are Salt states.
        spans += [(node["name"], step) for step in node["steps"] if ": " not in step["name"]]
    lines = [f"    {'start':>7} {'seconds':>7}"]
    for name, span in sorted(spans, key=lambda entry: entry[1]["started"]):
        offset = span["started"] - report["started"]
        lines.append(f"    {offset:7.1f} {span['elapsed']:7.1f}  {name:<9} {span['name']}")
    lines.append(f"    {'':7} {seconds - report['elapsed']:7.1f}  before and after the run")
    return "\n".join(lines)


def verify(names: Sequence[str]) -> None:
    """Raise an error unless these nodes have fully joined the cluster, however they were added.

    Each must be Ready. Each master must also have a ready API server and a healthy, voting member.
    """
    nodes = get("nodes")["items"]
    ready = {node["metadata"]["name"] for node in nodes if is_true(node, "Ready")}
    if unready := sorted(set(names) - ready):
        raise RuntimeError(f"the run finished, but these are not Ready: {', '.join(unready)}")
    masters = [name for name in names if name in MASTERS]
    found = members()
    voters = sorted(member.get("name", "") for member in found if not member.get("isLearner"))
    if voters != sorted([BOOTSTRAP, *masters]) or len(found) != len(voters):
        raise RuntimeError(f"the run finished, but etcd has these members: {found}")
    on(BOOTSTRAP, *ETCDCTL.split(), "endpoint", "health", "--cluster")
    for name in masters:
        url = f"https://{ADDRESSES[name]}:6443/readyz"
        on(BOOTSTRAP, "curl", "--fail", "--silent", "--cacert", "/etc/kubernetes/pki/ca.crt", url)


def _create() -> None:
    lab("destroy")
    lab("up", "--nodes", str(len(NODES)), timeout=TIMEOUT_S)
    on(BOOTSTRAP, "tee", "--append", PILLAR, stdin=ADDED_DECLARATIONS)
    lab("snapshot", SNAPSHOT)


def _succeeds(*command: str) -> bool:
    return not on(BOOTSTRAP, *command, check=False).returncode
