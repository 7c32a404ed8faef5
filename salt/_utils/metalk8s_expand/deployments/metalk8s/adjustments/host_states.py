"""Find the states of ``deploy_node`` that only set up the host's minion, and so need no Node.

Their arguments differ between releases, so a preparation runs them as the release renders them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.deployments.interface.traits import PreparationStates
from metalk8s_expand.deployments.metalk8s.adjustments import known_states
from metalk8s_expand.deployments.metalk8s.adjustments.known_states import (
    CHECK_HOST,
    ON_MINION,
    OVER_SSH,
    SAMPLE_NAME,
    SYNC,
)
from metalk8s_expand.deployments.metalk8s.adjustments.state_calls import States, list_declarations

CHECK_FUNCTION = known_states.CHECK_FUNCTION
SYNC_GRAINS_FUNCTION = known_states.SYNC_GRAINS_FUNCTION
RAW_SHELL = known_states.RAW_SHELL
# How long a job may take before Salt asks its minion whether it is still running. While the master
# is slow, the response comes too late, and Salt takes the job for lost.
JOB_TIMEOUT_S = 300
# ``chain_states`` replaces these arguments.
_ORDERING = {"order", "require", "require_in"}
# A highstate syncs by itself. But the minion only reports to the mine once its pillar has the Node.
_PILLAR_REFRESH = {"name": "saltutil.refresh_pillar", "kwarg": {"wait": True, "timeout": 180}}


def find_host_states(minion_down: States, minion_up: States) -> PreparationStates | None:
    """Split the deployment, as rendered for both cases. Return None if it is not recognized."""
    # MetalK8s accepts any key with the node's name. A preparation verifies the key instead.
    replaced = {*OVER_SSH, known_states.ACCEPT_KEY, *ON_MINION}
    unknown = {*known_states.find_unknown(minion_down), *known_states.find_unknown(minion_up)}
    # Once the minion responds, the deployment never runs these.
    only_for_new = minion_down.keys() - minion_up.keys()
    is_recognized = (
        replaced.isdisjoint(unknown)
        and {CHECK_HOST, known_states.INSTALL_MINION} <= only_for_new <= replaced
        and {SYNC, known_states.CONFIGURE_MINION, known_states.WAIT_FOR_MINION} <= set(minion_down)
    )
    if not is_recognized:
        return None
    on_minion = {key: state for key, state in minion_down.items() if key in ON_MINION}
    # The grains are set again, because the host's addresses may change while it waits.
    not_repeated = {SYNC, known_states.SET_GRAINS, *only_for_new}
    return PreparationStates(
        over_ssh={key: state for key, state in minion_down.items() if key in OVER_SSH},
        on_minion=on_minion,
        repeated=tuple(key for key in on_minion if key not in not_repeated),
        overrides={SYNC: _PILLAR_REFRESH},
    )


def omit_host_check(states: States) -> dict[str, Any]:
    return {key: state for key, state in states.items() if key != CHECK_HOST}


def chain_states(states: States) -> list[list[Any]]:
    """Return pairs of an ID and a state that requires the previous one, and runs without a Node."""
    chained = []
    previous: list[dict[str, str]] = []
    for state_id, state in states.items():
        declarations = {}
        for function, declared in list_declarations(state):
            arguments = {key: value for key, value in declared.items() if key not in _ORDERING}
            if state_id == SYNC:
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


def find_short_timeouts(states: States) -> tuple[str, ...]:
    """Return the IDs of the states that would give up too early on a job of the node."""
    return tuple(
        state_id
        for state_id, state in states.items()
        if {
            arguments.get("tgt") == SAMPLE_NAME and _needs_longer_timeout(function, arguments)
            for function, arguments in list_declarations(state)
        }
        == {True}
    )


def _needs_longer_timeout(function: str, arguments: Mapping[str, Any]) -> bool:
    is_job = function in ("salt.state", "salt.function") and not arguments.get("ssh")
    # Retries would multiply the timeout for a minion that is really down.
    if not is_job or arguments.get("retry"):
        return False
    timeout = arguments.get("timeout") or 0
    return isinstance(timeout, (int, float)) and timeout < JOB_TIMEOUT_S
