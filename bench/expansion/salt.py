"""Expand through this project's public interface: ``expand``, and ``deploy_node`` by hand."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from typing import Any

from bench import rows
from bench.expansion.cluster import verify
from bench.expansion.lab import BOOTSTRAP, NODES, Node, Run, measured, on

LIMIT_S = 3600
CALLS = 7
# Clients of MetalK8s use the local proxy in front of all API servers.
PROXY = 7443
SALTENV = "metalk8s-134.0.0"
HOSTS = (BOOTSTRAP, *(node.name for node in NODES))
# MetalK8s's deployment ends by killing them, and ``expand`` waits until they are up again.
RESTARTED = (
    *("kubectl", "wait", "--for=condition=Ready", "pod", "--namespace=kube-system"),
    *("--selector=component=kube-controller-manager", "--timeout=600s"),
)


def expand(
    *names: str, writes: bool = False, nodes: Sequence[Node] = NODES
) -> tuple[Run, dict[str, Any]]:
    """Expand to all ``nodes``, or to the named ones; return the measurement and the report.

    With ``writes``, a client writes meanwhile; its CPU time and that of its requests are included.
    """
    selection = [f"nodes={','.join(names)}"] if names else []
    with measured(*_hosts(nodes), port=PROXY if writes else 0) as run:
        text = on(BOOTSTRAP, *_runner("metalk8s_expand.expand", *selection), timeout=LIMIT_S)
    verify(names or [node.name for node in nodes])
    report: dict[str, Any] = json.loads(text)
    for node in report["nodes"]:
        steps = (f"{step['name']} {step['elapsed']:.1f}" for step in node["steps"])
        print(f"   {node['name']}: {'; '.join(steps)}", flush=True)
    return run, report


def in_turns(*functions: str) -> list[Run]:
    """Return the median call of each of these runner functions without arguments.

    A single call of a second or two varies by a quarter.
    """
    calls = [partial(on, BOOTSTRAP, *_runner(each), timeout=LIMIT_S) for each in functions]
    return [Run(seconds) for seconds in rows.in_turns(CALLS, *calls)]


def deploy_by_hand(nodes: Sequence[Node] = NODES) -> Run:
    """Deploy the nodes by hand, one after another, until their controller managers are up.

    The Nodes are registered before the measurement.
    """
    for node in nodes:
        manifest = on(BOOTSTRAP, "salt-run", "metalk8s_expand.manifest", node.name)
        on(BOOTSTRAP, "kubectl", "apply", "--filename=-", data=manifest)
    with measured(*_hosts(nodes)) as run:
        for node in nodes:
            pillar = json.dumps({"orchestrate": {"node_name": node.name}})
            command = _runner(
                "state.orchestrate",
                "metalk8s.orchestrate.deploy_node",
                f"saltenv={SALTENV}",
                f"pillar={pillar}",
            )
            on(BOOTSTRAP, *command, timeout=LIMIT_S)
        on(BOOTSTRAP, *RESTARTED, timeout=LIMIT_S)
    verify([node.name for node in nodes])
    return run


def _hosts(nodes: Sequence[Node]) -> list[str]:
    return [BOOTSTRAP, *(node.name for node in nodes)]


def _runner(function: str, *arguments: str) -> Sequence[str]:
    return ("salt-run", "--out=json", function, *arguments)
