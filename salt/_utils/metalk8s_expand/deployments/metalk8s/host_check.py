"""Run MetalK8s's check of a new host over salt-ssh, without deploying the host."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s import salt_leftovers
from metalk8s_expand.deployments.metalk8s.adjustments import host_states
from metalk8s_expand.deployments.metalk8s.adjustments.state_calls import (
    States,
    list_calls,
    list_declarations,
)
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.salt.salt_ssh import ROSTER
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.platform.salt.states.orchestration_result import find_minion_failures
from metalk8s_expand.runs.context import RunContext


def check_new_host(
    run: RunContext, settings: Settings, node: NodeSpec, over_ssh: States
) -> list[Problem]:
    """Run these states up to the check. Stop at the first that fails, and return its failures."""
    run.progress(node.name, "plan", "running MetalK8s's own check of the new host")
    opts = run.cluster.opts
    # The name may still be that of the old node, whose pillar has secrets.
    target = node.address
    salt_leftovers.clear(run, settings, node)
    roster.store_entry(opts, settings, node, target)
    try:
        for command in _list_commands(over_ssh, node):
            with run.keep_alive(interruptible=True):
                result = run.cluster.salt_ssh().run(ROSTER, target, command)
            problems = list(find_minion_failures({target: result}))
            # A sync returns the names of modules, which look like a list of errors.
            if problems and command[0] != host_states.SYNC_GRAINS_FUNCTION:
                with suppress(UnreachableError):
                    salt_leftovers.clear(run, settings, node)
                return problems
    finally:
        roster.delete_entry(opts, target)
    # The cached grains have the address as their ID, which the new minion would inherit.
    salt_leftovers.clear(run, settings, node)
    return []


def _list_commands(states: States, node: NodeSpec) -> Iterator[list[str]]:
    for state_id, state in states.items():
        is_raw = any(each.get(host_states.RAW_SHELL) for _, each in list_declarations(state))
        for call in list_calls(state_id, state):
            if is_raw:
                yield ["--raw-shell", call.function]
            elif sls := call.list_applied_sls():
                yield ["state.sls", ",".join(sls), f"saltenv={format_saltenv(node.version)}"]
            else:
                keywords = [
                    f"{name}={value if isinstance(value, str) else json.dumps(value)}"
                    for name, value in call.keywords.items()
                ]
                yield [call.function, *keywords]
            if call.function == host_states.CHECK_FUNCTION:
                return
