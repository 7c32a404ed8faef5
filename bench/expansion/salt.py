"""Expand through this project's public interface: ``expand``, and ``deploy_node`` by hand."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from typing import Any

from bench import rows
from bench.expansion.cluster import verify
from bench.expansion.lab import BOOTSTRAP, NODES, Node, Run, measure_run, on

TIMEOUT_S = 3600
CALLS = 7
# Clients of MetalK8s use the local proxy in front of all API servers.
PROXY_PORT = 7443
SALTENV = "metalk8s-134.0.0"
HOSTS = (BOOTSTRAP, *(node.name for node in NODES))
# MetalK8s's deployment ends by killing the controller managers, and ``expand`` waits for them to
# come back. The manual deployment must therefore wait too.
WAIT_FOR_CONTROLLER_MANAGERS = (
    *("kubectl", "wait", "--for=condition=Ready", "pod", "--namespace=kube-system"),
    *("--selector=component=kube-controller-manager", "--timeout=600s"),
)


def expand(
    *names: str, writes: bool = False, nodes: Sequence[Node] = NODES
) -> tuple[Run, dict[str, Any]]:
    """Expand to all ``nodes``, or to the named ones; return the measurement and the report.

    With ``writes``, a client writes during the run. Its CPU time, and the cost of its requests,
    are included.
    """
    selection = [f"nodes={','.join(names)}"] if names else []
    with measure_run(*_list_hosts(nodes), port=PROXY_PORT if writes else 0) as run:
        text = on(
            BOOTSTRAP,
            *_build_runner_command("metalk8s_expand.expand", *selection),
            timeout=TIMEOUT_S,
        )
    verify(names or [node.name for node in nodes])
    report: dict[str, Any] = json.loads(text)
    for node in report["nodes"]:
        steps = (f"{step['name']} {step['elapsed']:.1f}" for step in node["steps"])
        print(f"   {node['name']}: {'; '.join(steps)}", flush=True)
    return run, report


def time_runner_functions(*functions: str) -> list[Run]:
    """Call each runner function repeatedly, without arguments, and return the median durations.

    A single call of a second or two varies by a quarter.
    """
    calls = [
        partial(on, BOOTSTRAP, *_build_runner_command(function), timeout=TIMEOUT_S)
        for function in functions
    ]
    return [Run(seconds) for seconds in rows.time_alternately(CALLS, *calls)]


def deploy_by_hand(nodes: Sequence[Node] = NODES) -> Run:
    """Deploy the nodes by hand, one after another, until their controller managers are up.

    The Nodes are registered before the measurement.
    """
    for node in nodes:
        manifest = on(BOOTSTRAP, "salt-run", "metalk8s_expand.manifest", node.name)
        on(BOOTSTRAP, "kubectl", "apply", "--filename=-", data=manifest)
    with measure_run(*_list_hosts(nodes)) as run:
        for node in nodes:
            pillar = json.dumps({"orchestrate": {"node_name": node.name}})
            command = _build_runner_command(
                "state.orchestrate",
                "metalk8s.orchestrate.deploy_node",
                f"saltenv={SALTENV}",
                f"pillar={pillar}",
            )
            on(BOOTSTRAP, *command, timeout=TIMEOUT_S)
        on(BOOTSTRAP, *WAIT_FOR_CONTROLLER_MANAGERS, timeout=TIMEOUT_S)
    verify([node.name for node in nodes])
    return run


def _list_hosts(nodes: Sequence[Node]) -> list[str]:
    return [BOOTSTRAP, *(node.name for node in nodes)]


def _build_runner_command(function: str, *arguments: str) -> Sequence[str]:
    return ("salt-run", "--out=json", function, *arguments)
