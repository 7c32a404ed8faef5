"""Run MetalK8s's own check of a host outside its deployment, before the host has a Node."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import PreparationStates
from metalk8s_expand.deployments.metalk8s.adjustments.known_states import (
    CHECK_FUNCTION,
    SYNC_GRAINS_FUNCTION,
)
from metalk8s_expand.deployments.metalk8s.leftovers import clear_salt
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Notice
from metalk8s_expand.platform.salt.minions import BATCH_SIZE, find_unresponsive_minions
from metalk8s_expand.platform.salt.orchestration_result import (
    find_minion_failures,
    summarize_return,
)
from metalk8s_expand.platform.salt.salt_ssh import ROSTER
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs.context import RunContext

TIMEOUT_S = 120.0


def build_arguments(node: NodeSpec) -> dict[str, object]:
    # By default, MetalK8s reads both from the Node.
    return {"saltenv": format_saltenv(node.version), "roles": list(node.roles)}


def check_minions(cluster: ClusterContext, nodes: Sequence[NodeSpec]) -> dict[str, str]:
    """Return the failures by name. A minion that is down is checked by the run that revives it."""
    groups: dict[object, list[NodeSpec]] = {}
    for node in nodes:
        groups.setdefault((node.version, node.roles), []).append(node)
    minions = cluster.minions()
    returns = {}
    for group in groups.values():
        keywords = {**build_arguments(group[0]), "raises": False, "__kwarg__": True}
        for start in range(0, len(group), BATCH_SIZE):
            names = [node.name for node in group[start : start + BATCH_SIZE]]
            returns.update(minions.run_job(names, CHECK_FUNCTION, [keywords], TIMEOUT_S))
    silent = [node.name for node in nodes if node.name not in returns]
    for name in set(silent).difference(find_unresponsive_minions(minions, silent)):
        returns[name] = f"its minion responds, but {CHECK_FUNCTION} did not return"
    return {name: summarize_return(value) for name, value in returns.items() if value is not True}


def check_over_ssh(
    run: RunContext, settings: Settings, node: NodeSpec, states: PreparationStates
) -> list[Notice]:
    """Run the states up to the check with salt-ssh. Stop at the first that fails."""
    run.progress(node.name, "plan", "running MetalK8s's own check of the new host")
    # The name may still be that of the old node, whose pillar has secrets.
    target = node.address
    clear_salt(run, settings, node)
    roster.store_entry(run.cluster.opts, settings, node, target)
    try:
        for state_id, state in states.over_ssh.items():
            # Each of these rows of the table has one function.
            [arguments] = state.values()
            command = _build_command(state_id, arguments, node.version)
            with run.keep_alive(interruptible=True):
                result = run.cluster.salt_ssh().run(ROSTER, target, command)
            problems = list(find_minion_failures({target: result}))
            # A sync returns the names of modules, which look like a list of errors.
            if problems and command[0] != SYNC_GRAINS_FUNCTION:
                with suppress(UnreachableError):
                    clear_salt(run, settings, node)
                return problems
            if command[0] == CHECK_FUNCTION:
                break
    finally:
        roster.delete_entry(run.cluster.opts, target)
    # The cached grains have the address as their ID, which the new minion would inherit.
    clear_salt(run, settings, node)
    return []


def _build_command(state_id: str, arguments: Mapping[str, Any], version: str) -> list[str]:
    if "sls" in arguments:
        return ["state.sls", ",".join(arguments["sls"]), f"saltenv={format_saltenv(version)}"]
    function = arguments.get("name", state_id)
    if arguments.get("raw_shell"):
        return ["--raw-shell", function]
    keywords = [
        f"{name}={value if isinstance(value, str) else json.dumps(value)}"
        for name, value in arguments.get("kwarg", {}).items()
    ]
    return [function, *keywords]
