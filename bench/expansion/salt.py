"""Time the two ways to add lab nodes with Salt: ``expand``, and ``deploy_node`` run manually."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from typing import Any

from bench import rows
from bench.expansion.cluster import verify
from bench.expansion.lab import BOOTSTRAP, NODES, Node, Run, measure_run, run_on, run_process

TIMEOUT_S = 3600
# How many times a short runner function is called to get its median time.
CALLS = 7
# Clients of MetalK8s use the local proxy in front of all API servers.
PROXY_PORT = 7443
SALTENV = "metalk8s-134.0.0"
HOSTS = (BOOTSTRAP, *(node.name for node in NODES))
# MetalK8s's deployment ends by killing the controller managers, and ``expand`` waits for them to
# come back. The manual deployment must therefore wait too.
WAIT_FOR_SALT_MASTER = (
    "kubectl",
    "wait",
    "pod/salt-master-bootstrap",
    "--namespace=kube-system",
    "--for=condition=Ready",
    "--timeout=5m",
)
WAIT_FOR_CONTROLLER_MANAGERS = (
    *("kubectl", "wait", "--for=condition=Ready", "pod", "--namespace=kube-system"),
    *("--selector=component=kube-controller-manager", "--timeout=600s"),
)


def expand(
    *names: str, measure_downtime: bool = False, nodes: Sequence[Node] = NODES
) -> tuple[Run, dict[str, Any]]:
    """Add nodes with ``salt-run metalk8s_expand.expand``. Return the measurements and its report.

    ``names`` selects the nodes to add (default: all). CPU time is measured on the bootstrap node
    and on ``nodes``. If ``measure_downtime`` is set, a client writes to the Kubernetes API
    throughout, to find the longest gap between writes. The measured CPU time then includes that
    load.
    """
    selection = [f"nodes={','.join(names)}"] if names else []
    with measure_run(*_list_hosts(nodes), port=PROXY_PORT if measure_downtime else 0) as run:
        process = run_process(
            BOOTSTRAP,
            *_build_runner_command("metalk8s_expand.expand", *selection),
            timeout=TIMEOUT_S,
        )
    # Only the progress lines say why a step had to wait or was repeated.
    print(process.stderr, end="", flush=True)
    verify(names or [node.name for node in nodes])
    report: dict[str, Any] = json.loads(process.stdout)
    for node in report["nodes"]:
        steps = (f"{step['name']} {step['elapsed']:.1f}" for step in node["steps"])
        print(f"   {node['name']}: {'; '.join(steps)}", flush=True)
    return run, report


def run_function(function: str, nodes: Sequence[Node]) -> Run:
    """Measure ``prepare`` or ``remove_node`` for these nodes."""
    selection = ",".join(node.name for node in nodes)
    command = _build_runner_command(f"metalk8s_expand.{function}", selection)
    with measure_run(*_list_hosts(nodes)) as run:
        run_on(BOOTSTRAP, *command, timeout=TIMEOUT_S)
    return run


def time_runner_functions(*functions: str) -> list[Run]:
    """Return the median elapsed time of ``salt-run FUNCTION`` for each of the functions.

    Each is called several times, because a call of one or two seconds varies by a quarter.
    """
    calls = [
        partial(run_on, BOOTSTRAP, *_build_runner_command(function), timeout=TIMEOUT_S)
        for function in functions
    ]
    return [Run(seconds) for seconds in rows.time_alternately(CALLS, *calls)]


def allow_salt_ssh(nodes: Sequence[Node]) -> None:
    """Loosen hardened hosts, as an operator has to for MetalK8s's own roster."""
    for node in nodes:
        run_on(node.name, "mount", "--options=remount,bind,exec", "/var/tmp")


def deploy_by_hand(nodes: Sequence[Node] = NODES) -> Run:
    """Measure the manual procedure: run the ``deploy_node`` orchestration for one node at a time.

    The timer starts after the Nodes are registered, and stops when the controller managers are
    Ready again.
    """
    for node in nodes:
        manifest = run_on(BOOTSTRAP, "salt-run", "metalk8s_expand.manifest", node.name)
        run_on(BOOTSTRAP, "kubectl", "apply", "--filename=-", data=manifest)
    with measure_run(*_list_hosts(nodes)) as run:
        for node in nodes:
            run_on(BOOTSTRAP, *WAIT_FOR_SALT_MASTER, timeout=TIMEOUT_S)
            pillar = json.dumps({"orchestrate": {"node_name": node.name}})
            command = _build_runner_command(
                "state.orchestrate",
                "metalk8s.orchestrate.deploy_node",
                f"saltenv={SALTENV}",
                f"pillar={pillar}",
            )
            run_on(BOOTSTRAP, *command, timeout=TIMEOUT_S)
        run_on(BOOTSTRAP, *WAIT_FOR_CONTROLLER_MANAGERS, timeout=TIMEOUT_S)
    verify([node.name for node in nodes])
    return run


def _list_hosts(nodes: Sequence[Node]) -> list[str]:
    return [BOOTSTRAP, *(node.name for node in nodes)]


def _build_runner_command(function: str, *arguments: str) -> Sequence[str]:
    return ("salt-run", "--out=json", function, *arguments)
