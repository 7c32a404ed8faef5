"""What a deployment's states do to a node and to the cluster, and how a run adjusts them.

A deployment describes itself with this data. The expansion plans and acts on it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.failure_rules import FailureRule

# The kinds of deferred work: what a run does later instead of the kill state and the CoreDNS
# restart state. These values are stored in the journal.
VERIFY_DAEMON_SETS = "verify-daemon-sets"
# The same check, once a restart of the controller managers has not helped.
RECHECK_DAEMON_SETS = "recheck-daemon-sets"
RESTART_COREDNS = "restart-coredns"
# Due once a Node has lost a master label, from which add-ons may already have listed it.
UNLIST_MASTER = "unlist-master"
# A plan also lists this as deferred work if an earlier run has left a learner behind.
CLEAN_UP_LEARNER = "promote-or-remove-learner"


class EtcdJoin(StrEnum):
    """How a new member joins the etcd cluster."""

    LEARNER = "learner"
    VOTER = "voter"


@dataclass(frozen=True)
class PreparationStates:
    """The part of a deployment that can run before the node has a Node. The keys are state IDs."""

    # The states that install a minion, and those that then run on it, as the arguments of each
    # state function. Both are empty if the saltenv has an SLS for the preparation.
    over_ssh: Mapping[str, Any] = field(default_factory=dict)
    on_minion: Mapping[str, Any] = field(default_factory=dict)
    # The states that the deployment of a prepared host skips, and those that get other arguments.
    repeated: tuple[str, ...] = ()
    overrides: Mapping[str, Mapping[str, object]] = field(default_factory=dict)
    # The names of the images to pull.
    images: tuple[str, ...] = ()


@dataclass(frozen=True)
class Adjustments:
    """How a run modifies the deployment of one node, to protect the running cluster."""

    # IDs of the states that kill the controller managers.
    skipped: tuple[str, ...] = ()
    # IDs of the states that restart CoreDNS, which the run does once, at its end.
    deferred: tuple[str, ...] = ()
    # IDs of the states that uncordon the node, which the run does once it has verified the node.
    skipped_uncordon: tuple[str, ...] = ()
    # How the node joins etcd, or None if the deployment adds no member.
    etcd_join: EtcdJoin | None = None
    # IDs of the states that can fail while the node's etcd member is still a learner.
    registration: tuple[str, ...] = ()
    # The timeout in seconds for each state that would give up on a slow job too early, by ID.
    timeouts: Mapping[str, int] = field(default_factory=dict)
    # IDs of the states that use salt-ssh.
    over_ssh: tuple[str, ...] = ()
    # IDs of the states that update the mine of every minion. A run limits them to the node.
    mine_updates: tuple[str, ...] = ()
    # None if the host cannot be prepared ahead of its deployment.
    preparation: PreparationStates | None = None
    # The fault on the master that kept the run from inspecting the deployment, if any.
    inspection_error: str = ""

    @property
    def no_ops(self) -> tuple[str, ...]:
        """The IDs of all states that succeed without doing anything."""
        return (*self.skipped, *self.deferred, *self.skipped_uncordon)

    @property
    def deferred_work(self) -> tuple[str, ...]:
        """The follow-up work that replaces those states, such as ``"restart-coredns"``."""
        replaced_states = {VERIFY_DAEMON_SETS: self.skipped, RESTART_COREDNS: self.deferred}
        return tuple(work for work, states in replaced_states.items() if states)

    def build_overrides(self, node: str, is_prepared: bool) -> dict[str, dict[str, object]]:
        """Return the arguments that replace those of the states, by state ID."""
        overrides: dict[str, dict[str, object]] = {}
        if is_prepared and self.preparation:
            overrides = {key: dict(value) for key, value in self.preparation.overrides.items()}
        for state_id, timeout in self.timeouts.items():
            overrides.setdefault(state_id, {})["timeout"] = timeout
        for state_id in self.over_ssh:
            # After a failure, the later states would wait minutes for a minion that is not there.
            overrides.setdefault(state_id, {})["failhard"] = True
        for state_id in self.mine_updates:
            overrides.setdefault(state_id, {})["tgt"] = node
        return overrides

    def as_dict(self) -> dict[str, Any]:
        return {
            "skipped": list(self.skipped),
            "deferred": list(self.deferred),
            "etcd_join": self.etcd_join.value if self.etcd_join else None,
            "skipped_uncordon": list(self.skipped_uncordon),
        }


@dataclass(frozen=True)
class Traits:
    """How the orchestrations that add a node behave. In a state ID, ``{node}`` is its name."""

    # Whether they cordon the node first, and uncordon it near their end.
    cordons_node: bool = False
    # The keys of the ``orchestrate`` pillar that every deployment gets.
    options: Mapping[str, object] = field(default_factory=dict)
    # The annotations that they set on the Node at their start, and remove at their end.
    progress_annotations: tuple[str, ...] = ()
    # Whether they add an etcd member as a learner, and replace a lost one. Otherwise they can only
    # add a voter.
    manages_etcd_member: bool = False
    # Whether they rewrite an existing etcd Pod with the current members, which restarts it.
    rewrites_etcd_peers: bool = False
    uses_salt_ssh: bool = False
    # Whether an upgrade runs them too, so that an interrupted one resembles a failed deployment.
    runs_in_upgrades: bool = False
    # The component that may report on each node's Pod network, if there is one.
    network_monitor: str = ""
    # Whether they send jobs to every minion, unless they are adjusted.
    targets_all_minions: bool = False
    # The state that starts the kubelet. The states after it send no events, so it seems to be
    # running for as long as they wait for the node.
    join_state: str = ""
    # The state that updates the API proxies of the other nodes, and tolerates their failures.
    proxy_state: str = ""
    # The state that waits for the node to be Ready, if there is one.
    verify_state: str = ""
    # The state that uncordons the node, if it is known without rendering the SLS. A run skips it.
    uncordon_state: str = ""
    # What to show while a state runs, by its ID or the function that it calls.
    activities: Mapping[str, str] = field(default_factory=dict)
    # Their hints may name the ``{host}`` of the failed state.
    failure_rules: tuple[FailureRule, ...] = ()
    # The Services in kube-system from whose ready endpoints they take addresses.
    required_services: tuple[str, ...] = ()
    # Matches the failure of a state that was rendered while one of those had no ready endpoint.
    no_endpoint_pattern: str = ""
