"""Decide from the rendered SLS how MetalK8s's deployment can run without disrupting the cluster.

The deployment ends by killing every controller manager, restarts CoreDNS for each infra node, and
adds an etcd member as a voter before that member is running. A run avoids this by skipping the
kill, restarting CoreDNS once at its end, and adding a learner first. Each of these adjustments is
made only if this module recognizes the rendered states. Anything else runs unmodified.

A run is one execution of the ``expand`` command, which adds nodes to the cluster.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from metalk8s_expand.enums import StrEnum
from metalk8s_expand.expansion.plan_data import AdjustmentsData

# Salt's "high data": the states of an SLS by their IDs.
States = Mapping[str, Any]

# State IDs in MetalK8s's ``deploy_node`` orchestration.
KILL_CONTROLLER_MANAGER_STATE = "Kill kube-controller-manager on all master nodes"
RESTART_COREDNS_STATE = "Restart CoreDNS pods"
REGISTER_ETCD_STATE = "Register the node into etcd cluster"

REGISTER_ETCD_SLS = "metalk8s.orchestrate.register_etcd"
CONTROLLER_MANAGER = "kube-controller-manager"
# An SLS that contains none of these has nothing to adjust, so it need not be rendered.
KEYWORDS = (CONTROLLER_MANAGER, RESTART_COREDNS_STATE, REGISTER_ETCD_SLS)

# The kinds of deferred work: what a run does later instead of the kill state and the CoreDNS
# restart state. These values are stored in the journal, the ConfigMap that records a run's
# progress.
VERIFY_DAEMON_SETS = "verify-daemon-sets"
RESTART_COREDNS = "restart-coredns"
# A plan also lists this as deferred work if an earlier run has left a learner behind.
CLEAN_UP_LEARNER = "promote-or-remove-learner"

# Salt's requisites. Each may also have the suffix _in or _any.
_REQUISITES = ("require", "watch", "prereq", "onchanges", "onfail", "listen", "use")


class EtcdJoin(StrEnum):
    """How a new member joins the etcd cluster."""

    LEARNER = "learner"
    VOTER = "voter"


@dataclass(frozen=True)
class Adjustments:
    """How a run modifies MetalK8s's ``deploy_node`` orchestration for one node.

    To protect the running cluster, it may exclude disruptive states and add the etcd member as a
    learner first.
    """

    # IDs of the states that do not run at all.
    skipped: tuple[str, ...] = ()
    # IDs of the states whose work is done once, at the end of the run.
    deferred: tuple[str, ...] = ()
    # How the node joins etcd, or None if the deployment adds no member.
    etcd_join: EtcdJoin | None = None

    @property
    def excluded(self) -> tuple[str, ...]:
        """The IDs of all states that are excluded from the orchestration."""
        return (*self.skipped, *self.deferred)

    @property
    def deferred_work(self) -> tuple[str, ...]:
        """The follow-up work that replaces the excluded states, such as ``"restart-coredns"``."""
        replacements = {
            KILL_CONTROLLER_MANAGER_STATE: VERIFY_DAEMON_SETS,
            RESTART_COREDNS_STATE: RESTART_COREDNS,
        }
        return tuple(replacements[state] for state in self.excluded)

    def as_dict(self) -> AdjustmentsData:
        return {
            "skipped": list(self.skipped),
            "deferred": list(self.deferred),
            "etcd_join": self.etcd_join.value if self.etcd_join else None,
        }


def mentions_controller_manager(states: States) -> bool:
    """Return whether the deployment does anything to the controller manager, under any ID."""
    for state in states.values():
        for argument in _list_arguments(state):
            # A state may pass on the whole pillar, which can mention the controller manager for
            # unrelated reasons.
            if "pillar" not in argument and CONTROLLER_MANAGER in repr(argument):
                return True
    return False


def can_skip_controller_manager_kill(states: States) -> bool:
    """Return whether MetalK8s's state that kills the controller managers can safely be excluded.

    It can if it does nothing else, and no other state depends on it.
    """
    arguments = _get_call_arguments(states.get(KILL_CONTROLLER_MANAGER_STATE), "salt.function")
    if arguments is None or arguments.get("name") != "ps.pkill":
        return False
    if arguments.get("kwarg") != {"pattern": CONTROLLER_MANAGER}:
        return False
    return not _is_requisite(states, KILL_CONTROLLER_MANAGER_STATE, "ps.pkill")


def can_defer_dns_restart(states: States) -> bool:
    """Return whether MetalK8s's state that restarts CoreDNS can be postponed to the end of the run.

    It can if it does nothing else, and no other state depends on it.
    """
    arguments = _get_call_arguments(states.get(RESTART_COREDNS_STATE), "module.run")
    if arguments is None:
        return False
    function = "metalk8s_kubernetes.rollout_restart"
    called_functions = [key for key in arguments if "." in key]
    if called_functions != [function]:
        return False
    target = _merge_arguments(arguments[function])
    if target.get("namespace") != "kube-system" or target.get("name") != "coredns":
        return False
    return not _is_requisite(states, RESTART_COREDNS_STATE, RESTART_COREDNS_STATE)


def accepts_learner(states: States, registration: States, peer_url: str) -> bool:
    """Return whether MetalK8s's deployment works if etcd already has a learner at this peer URL.

    ``states`` is the rendered ``deploy_node``, and ``registration`` is the rendered SLS that it
    calls to add the etcd member. That SLS must only ensure that the URL is in the member list,
    which a learner satisfies, and then wait for the member to become healthy.
    """
    call = _get_call_arguments(states.get(REGISTER_ETCD_STATE), "salt.runner")
    if call is None or call.get("mods") != [REGISTER_ETCD_SLS] or len(registration) != 2:
        return False
    add_state, check_state = registration.values()
    addition = _get_call_arguments(add_state, "metalk8s_etcd.member_present") or {}
    check = _get_call_arguments(check_state, "metalk8s.module_run") or {}
    return addition.get("peer_urls") == [peer_url] and "metalk8s_etcd.check_etcd_health" in check


def _get_call_arguments(state: object, function: str) -> dict[str, Any] | None:
    """Return the arguments of a state, or None unless it calls this function and no other."""
    module, _, name = function.partition(".")
    calls = _list_calls(state)
    if calls.keys() != {module} or name not in calls[module]:
        return None
    return _merge_arguments(calls[module])


def _list_calls(state: object) -> dict[str, Sequence[Any]]:
    """Return the function name and arguments of a state, by state module."""
    if not isinstance(state, Mapping):
        return {}
    return {module: call for module, call in state.items() if isinstance(call, list)}


def _list_arguments(state: object) -> Iterator[Mapping[str, Any]]:
    for call in _list_calls(state).values():
        yield from (argument for argument in call if isinstance(argument, Mapping))


def _merge_arguments(arguments: object) -> dict[str, Any]:
    """Convert Salt's list of one-key mappings to one mapping."""
    merged: dict[str, Any] = {}
    for argument in arguments if isinstance(arguments, list) else ():
        if isinstance(argument, Mapping):
            merged.update(argument)
    return merged


def _is_requisite(states: States, state_id: str, name: str) -> bool:
    """Return whether any of ``states`` may depend on the state with this ID and name.

    Salt fails a state whose requisite is excluded. A requisite refers to a state by its ID or its
    name, and may be a glob.
    """
    if states.get("__extend__"):
        # An extend declaration can add requisites to states that are not visible here.
        return True
    for other_id, state in states.items():
        for argument in _list_arguments(state):
            for key, targets in argument.items():
                if not str(key).startswith(_REQUISITES):
                    continue
                if other_id == state_id and str(key).endswith("_in"):
                    return True
                for pattern in _list_targets(targets):
                    if fnmatchcase(state_id, pattern) or fnmatchcase(name, pattern):
                        return True
    return False


def _list_targets(targets: object) -> Iterator[str]:
    """Yield the IDs, names and globs in the value of a requisite, however it is nested."""
    if isinstance(targets, Mapping):
        targets = list(targets.values())
    if isinstance(targets, list):
        for target in targets:
            yield from _list_targets(target)
    else:
        yield str(targets)
