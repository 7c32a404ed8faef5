"""Find the states of ``deploy_node`` that only set up the host's minion, and so need no Node.

Their arguments differ between releases, so a preparation runs them as the release renders them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.deployments.interface.traits import PreparationStates
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.deployments.metalk8s.adjustments.state_calls import (
    REQUISITES,
    States,
    find_shared_states,
    list_calls,
    list_declarations,
    list_targets,
)

ACCEPT_FUNCTION = "metalk8s_saltutil.accept_minion"
CHECK_FUNCTION = "metalk8s_checks.node"
SYNC_FUNCTION = "saltutil.sync_all"
SYNC_GRAINS_FUNCTION = "saltutil.sync_grains"
WAIT_FUNCTION = "metalk8s_saltutil.wait_minions"
# Stands for the shell command with which older releases install Python.
RAW_SHELL = "raw_shell"
# How long a job may take before Salt asks its minion whether it is still running. While the master
# is slow, the response comes too late, and Salt takes the job for lost.
JOB_TIMEOUT_S = 300
_JOB_FUNCTIONS = ("salt.state", "salt.function")

# An action is a function that a state calls, or an SLS that it applies.
_SSH_ACTIONS = {
    RAW_SHELL,
    CHECK_FUNCTION,
    SYNC_GRAINS_FUNCTION,
    *releases.GRAINS.names,
    *releases.MINION_ROLE.names,
}
# The grains are not among these, because the host's addresses may change while it waits.
_REPEATED_ACTIONS = {
    WAIT_FUNCTION,
    "metalk8s.check_pillar_keys",
    "saltutil.refresh_grains",
    *releases.MINION_CONFIGURATION.names,
}
_MINION_ACTIONS = {SYNC_FUNCTION, *releases.GRAINS.names, *_REPEATED_ACTIONS}
# ``chain_states`` replaces these arguments.
_ORDERING = {"order", "require", "require_in"}
# A highstate syncs by itself. But the minion only reports to the mine once its pillar has the Node.
_PILLAR_REFRESH = {"name": "saltutil.refresh_pillar", "kwarg": {"wait": True, "timeout": 180}}


def find_host_states(minion_down: States, minion_up: States, node: str) -> PreparationStates | None:
    """Split the deployment, as rendered for both cases. Return None if it is not recognized."""
    actions = {key: _list_actions(key, state) for key, state in minion_down.items()}
    over_ssh = {}
    on_minion = {}
    applied: set[str] = set()
    for state_id, state in minion_down.items():
        own = actions[state_id]
        if own == {ACCEPT_FUNCTION}:
            # MetalK8s accepts any key with the node's name. A preparation verifies the key first.
            continue
        is_for_host = bool(own) and _has_only_target(state, node)
        if is_for_host and own <= _SSH_ACTIONS and state_id not in minion_up:
            over_ssh[state_id] = state
        elif is_for_host and own <= _MINION_ACTIONS:
            on_minion[state_id] = state
        else:
            continue
        applied |= own
        if WAIT_FUNCTION in own and applied.intersection(releases.MINION_CONFIGURATION.names):
            break
    else:
        return None

    # Once the minion responds, the deployment never runs the states that are only for a new one.
    omitted = minion_down.keys() - {*minion_up, *over_ssh, *on_minion}
    is_recognized = (
        all(actions[state_id] == {ACCEPT_FUNCTION} for state_id in omitted)
        and {CHECK_FUNCTION, SYNC_FUNCTION} <= applied
        and not applied.isdisjoint(releases.MINION_ROLE.names)
        and all(_is_self_contained(states, minion_down) for states in (over_ssh, on_minion))
    )
    if not is_recognized:
        return None
    deployed = [state_id for state_id in on_minion if state_id in minion_up]
    return PreparationStates(
        over_ssh,
        on_minion,
        repeated=tuple(key for key in deployed if actions[key] <= _REPEATED_ACTIONS),
        overrides={key: _PILLAR_REFRESH for key in deployed if actions[key] == {SYNC_FUNCTION}},
    )


def omit_host_check(states: States) -> dict[str, Any]:
    return {
        key: state for key, state in states.items() if _list_actions(key, state) != {CHECK_FUNCTION}
    }


def chain_states(states: States) -> list[list[Any]]:
    """Return pairs of an ID and a state that requires the previous one, and runs without a Node."""
    chained = []
    previous: list[dict[str, str]] = []
    for state_id, state in states.items():
        declarations = {}
        for function, declared in list_declarations(state):
            arguments = {key: value for key, value in declared.items() if key not in _ORDERING}
            if arguments.get("name") == SYNC_FUNCTION:
                # A new minion restarts in the background, and can lose its first job.
                arguments.setdefault("retry", {"attempts": 3, "interval": 5})
            if _needs_longer_timeout(function, arguments):
                arguments["timeout"] = JOB_TIMEOUT_S
            if previous:
                arguments["require"] = previous
            declarations[function] = [{key: value} for key, value in arguments.items()]
            previous = [{function.partition(".")[0]: state_id}]
        chained.append([state_id, declarations])
    return chained


def find_ssh_states(states: States, node: str) -> list[str]:
    """Return the IDs of the states that reach this node, and no other, over salt-ssh."""
    return [
        state_id
        for state_id, state in states.items()
        if _has_only_target(state, node)
        and all(arguments.get("ssh") for _, arguments in list_declarations(state))
    ]


def find_mine_updates(states: States) -> list[str]:
    """Return the IDs of the states that update the mine of every minion."""
    return [
        state_id
        for state_id, state in states.items()
        if [
            (function, each.get("name", state_id), each.get("tgt"))
            for function, each in list_declarations(state)
        ]
        == [("salt.function", "mine.update", "*")]
    ]


def find_short_timeouts(states: States, node: str) -> list[str]:
    """Return the IDs of the states that would give up too early on a job of this node."""
    return [
        state_id
        for state_id, state in states.items()
        if _has_only_target(state, node)
        and all(_needs_longer_timeout(*declaration) for declaration in list_declarations(state))
    ]


def _needs_longer_timeout(function: str, arguments: Mapping[str, Any]) -> bool:
    # Retries would multiply the timeout for a minion that is really down.
    if function not in _JOB_FUNCTIONS or arguments.get("ssh") or arguments.get("retry"):
        return False
    timeout = arguments.get("timeout") or 0
    return isinstance(timeout, (int, float)) and timeout < JOB_TIMEOUT_S


def _list_actions(state_id: str, state: object) -> set[str]:
    if any(arguments.get(RAW_SHELL) for _, arguments in list_declarations(state)):
        return {RAW_SHELL}
    actions: set[str] = set()
    for call in list_calls(state_id, state):
        if not call.function.startswith("test."):
            actions.update(call.list_applied_sls() or [call.function])
    return actions


def _has_only_target(state: object, node: str) -> bool:
    targets = [arguments["tgt"] for _, arguments in list_declarations(state) if "tgt" in arguments]
    return targets == [node]


def _is_self_contained(states: States, deployment: States) -> bool:
    """Return whether these states can be copied into a job's arguments, and run alone."""
    for state in states.values():
        for _, arguments in list_declarations(state):
            requisites = arguments.keys() & (REQUISITES - _ORDERING)
            targets = {target for key in requisites for target in list_targets(arguments[key])}
            # A pillar may have secrets.
            if targets - states.keys() or arguments.keys() & {"pillar", "use"}:
                return False
    return find_shared_states(deployment).isdisjoint(states)
