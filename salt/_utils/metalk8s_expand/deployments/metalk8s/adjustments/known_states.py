"""The states of MetalK8s's ``deploy_node`` that a run adjusts or reuses, by their IDs.

The IDs are the same in every release since 128. A state only counts as known if it also has the
functions and arguments of its row, so one that a later release or an operator has changed runs as
it is. ``make test-releases`` compares the table with MetalK8s's archives.

The kill is itself a workaround, from https://github.com/scality/metalk8s/pull/1028. See also
https://github.com/scality/metalk8s/blob/134.0.7/salt/metalk8s/orchestrate/deploy_node.sls
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.cluster.etcd.members import format_peer_url

# The arguments of each state function under one ID.
State = Mapping[str, Mapping[str, Any]]
States = Mapping[str, State]

# The node for which the SLS is rendered. State IDs can contain its name, which, unlike a real one
# such as "master", can be replaced there without ambiguity.
SAMPLE_NAME = "metalk8s-expand-sample"
SAMPLE_ADDRESS = "192.0.2.1"

KILL = "Kill kube-controller-manager on all master nodes"
RESTART_DNS = "Restart CoreDNS pods"
UNCORDON = "Uncordon the node"
UPDATE_MINE = "Refresh the mine"
INSTALL_ETCD = "Install etcd node"
REGISTER = "Register the node into etcd cluster"
REGISTRATION_SLS = "metalk8s.orchestrate.register_etcd"
ADD_MEMBER = "Register host as part of etcd cluster"
ACCEPT_KEY = "Accept key"
CHECK_HOST = "Check node"
INSTALL_MINION = "Deploy salt-minion on a new node"
SYNC = "Sync module on the node"
SET_GRAINS = "Set grains"
CONFIGURE_MINION = "Reconfigure salt-minion"
WAIT_FOR_MINION = "Wait minion available"

CHECK_FUNCTION = "metalk8s_checks.node"
SYNC_GRAINS_FUNCTION = "saltutil.sync_grains"
# How long a job may take before Salt asks its minion whether it is still running. While the master
# is slow, the response comes too late, and Salt takes the job for lost.
JOB_TIMEOUT_S = 300

# An argument that may have any value, or be absent.
_ANY = object()
ORDERING = {"order", "require", "require_in"}
# These decide when and for how long a state runs, but not what it does.
_SCHEDULING = {*ORDERING, "failhard", "retry", "timeout"}

_NODE = {"tgt": SAMPLE_NAME}
_SSH = {**_NODE, "ssh": True, "roster": _ANY}
_GRAINS = {"sls": ["metalk8s.node.grains"], "saltenv": _ANY}
_WAIT = {"name": "metalk8s_saltutil.wait_minions", **_NODE, "expected_salt_version": _ANY}
_SSH_FUNCTION = "metalk8s.saltutil_cmd"

# These install a minion. They are only rendered if the node has none that responds.
OVER_SSH: States = {
    # Before 134.
    "Install python36": {_SSH_FUNCTION: {"name": _ANY, "raw_shell": True, **_SSH}},
    "Set grains ssh": {"salt.state": {**_GRAINS, **_SSH}},
    "Refresh grains": {_SSH_FUNCTION: {"name": SYNC_GRAINS_FUNCTION, **_SSH}},
    CHECK_HOST: {_SSH_FUNCTION: {"name": CHECK_FUNCTION, "kwarg": _ANY, **_SSH}},
    INSTALL_MINION: {"salt.state": {"sls": ["metalk8s.roles.minion"], "saltenv": _ANY, **_SSH}},
}
# These set up that minion, and need no Node.
ON_MINION: States = {
    "Wait minion available ssh": {"salt.runner": _WAIT},
    SYNC: {"salt.function": {"name": "saltutil.sync_all", "kwarg": _ANY, **_NODE}},
    # Since 130.0.4.
    "Refresh the node grains": {"salt.function": {"name": "saltutil.refresh_grains", **_NODE}},
    SET_GRAINS: {"salt.state": {**_GRAINS, **_NODE}},
    "Check pillar before salt-minion configuration": {
        "salt.function": {"name": "metalk8s.check_pillar_keys", "kwarg": _ANY, **_NODE}
    },
    CONFIGURE_MINION: {
        "salt.state": {"sls": ["metalk8s.salt.minion.configured"], "saltenv": _ANY, **_NODE}
    },
    WAIT_FOR_MINION: {
        "test.configurable_test_state": {
            **dict.fromkeys(("changes", "result", "comment"), _ANY),
            "onchanges": [{"salt": CONFIGURE_MINION}],
        },
        "salt.runner": _WAIT,
    },
}
_DEPLOYMENT: States = {
    **OVER_SSH,
    ACCEPT_KEY: {"salt.runner": {"name": "metalk8s_saltutil.accept_minion", "minion": SAMPLE_NAME}},
    **ON_MINION,
    UPDATE_MINE: {"salt.function": {"name": "mine.update", "tgt": "*"}},
    REGISTER: {
        "salt.runner": {"name": "state.orchestrate", "mods": [REGISTRATION_SLS], "pillar": _ANY}
    },
    UNCORDON: {"metalk8s_cordon.node_uncordoned": {"name": SAMPLE_NAME}},
    KILL: {
        "salt.function": {
            "name": "ps.pkill",
            "kwarg": {"pattern": "kube-controller-manager"},
            **dict.fromkeys(("tgt", "tgt_type", "fail_minions"), _ANY),
        }
    },
    RESTART_DNS: {
        "module.run": {
            "metalk8s_kubernetes.rollout_restart": {
                "name": "coredns",
                "namespace": "kube-system",
                "kind": "Deployment",
                "apiVersion": "apps/v1",
            }
        }
    },
}
# This adds nothing if the peer URL is in the member list, even as a learner.
_ENSURE_MEMBER: State = {
    "metalk8s_etcd.member_present": {
        "name": SAMPLE_NAME,
        "peer_urls": [format_peer_url(SAMPLE_ADDRESS)],
    }
}
_HEALTH_CHECK = dict.fromkeys(("metalk8s_etcd.check_etcd_health", "attempts", "sleep_time"), _ANY)
# The states of ``REGISTRATION_SLS``, since 134 and before.
REGISTRATIONS = [
    {ADD_MEMBER: _ENSURE_MEMBER, "Check etcd cluster health": {function: _HEALTH_CHECK}}
    for function in ("module.run", "metalk8s.module_run")
]


def parse_states(high_data: Mapping[str, Any]) -> States:
    """Convert a rendered SLS to the form of the table."""
    states: dict[str, dict[str, dict[str, Any]]] = {state_id: {} for state_id in high_data}
    for state_id, state in high_data.items():
        for module, items in state.items() if isinstance(state, Mapping) else ():
            if module.startswith("__") or not isinstance(items, list):
                continue
            pairs = [pair for item in items if isinstance(item, Mapping) for pair in item.items()]
            for function in (item for item in items if isinstance(item, str)):
                states[state_id][f"{module}.{function}"] = {str(key): each for key, each in pairs}
    return states


def find_unknown(states: States, table: States = _DEPLOYMENT) -> States:
    """Return the states that are not in the table, or differ from their row."""
    if any("use" in arguments for state in states.values() for arguments in state.values()):
        # That state inherits the arguments of others, and would become a no-op with them.
        return states
    return {key: state for key, state in states.items() if not _matches(state, table.get(key))}


def _matches(state: State, row: State | None) -> bool:
    if row is None or state.keys() != row.keys():
        return False
    return all(
        _is_equal(state[function].get(name), expected.get(name))
        for function, expected in row.items()
        for name in {*state[function], *expected} - _SCHEDULING
    )


def _is_equal(value: object, expected: object) -> bool:
    if isinstance(expected, Mapping) and isinstance(value, list):
        # module.run takes the keywords of its function as a list, in any order.
        items = [{key: each} for key, each in expected.items()]
        return len(value) == len(items) and all(item in value for item in items)
    return expected is _ANY or value == expected


def has_short_timeout(function: str, arguments: Mapping[str, Any]) -> bool:
    """Return whether a state would give up on its job before ``JOB_TIMEOUT_S``."""
    is_job = function in ("salt.state", "salt.function") and not arguments.get("ssh")
    timeout = arguments.get("timeout") or 0
    is_short = isinstance(timeout, (int, float)) and timeout < JOB_TIMEOUT_S
    # Retries would multiply a longer timeout for a minion that is really down.
    return is_job and is_short and not arguments.get("retry")
