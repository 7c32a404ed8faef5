"""Describe what a node's orchestration is doing, for the progress output."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.etcd.members import format_peer_url
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.operations.expansion.host_watch import UNRESPONSIVE_MINION
from metalk8s_expand.operations.learners import Learner
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Problem, Text, to_problem
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems

log = logging.getLogger(__name__)

# An orchestration normally takes a while, so its first progress line comes later than usual.
FIRST_LINE_S = 60.0
# How often a node that is slow to join is checked for the reason.
CHECK_INTERVAL_S = 30.0
# A deployment that does not manage its etcd member waits for it in one of these.
NESTED_ORCHESTRATION = "state.orchestrate"
LEARNER_ACTIVITY = "waiting for its etcd learner to start, copy the database and catch up"
# For a state that calls a function or a runner, Salt's event has that name instead of the state ID.
FUNCTION_ACTIVITIES: Mapping[str, str] = {
    "mine.update": "updating the Salt mine",
    "saltutil.refresh_pillar": "refreshing pillar data",
    "saltutil.sync_all": "syncing Salt modules to the node",
    NESTED_ORCHESTRATION: "running a nested orchestration",
}


class JobActivity:
    """Reports the running state of one orchestration job, or why its node has not joined yet."""

    def __init__(self, run: RunContext, node: NodeSpec, step: str, traits: Traits) -> None:
        self._traits = traits
        self._run = run
        self._node = node
        self._notice = WaitNotice(run.progress, run.clock, node.name, step, FIRST_LINE_S)
        self._state = ""
        self._activity: Text = "starting the orchestration"
        self._awaits_learner = False
        self._checked_at = run.clock.monotonic()

    def update(self, started_states: Sequence[str], is_minion_unresponsive: bool) -> None:
        """Take the states that have started since the last call. Call this on every poll."""
        now = self._run.clock.monotonic()
        for state in started_states:
            log.debug("node %s: state started: %s", self._node.name, state)
            self._state = state
            self._awaits_learner = False
            self._activity = _describe_state(state, self._node.name, self._traits)
            self._checked_at = now
        if self._state and now - self._checked_at >= CHECK_INTERVAL_S:
            self._activity = self._explain_delay()
            self._checked_at = self._run.clock.monotonic()
        # The copy can saturate the link, which also delays the minion.
        is_explained = self._awaits_learner or not is_minion_unresponsive
        self._notice.update(self._activity if is_explained else UNRESPONSIVE_MINION)

    def _explain_delay(self) -> Text:
        name = self._node.name
        is_joining = self._state == self._traits.join_state.format(node=name)
        self._awaits_learner = False
        try:
            if (is_joining or self._state == NESTED_ORCHESTRATION) and self._has_learner():
                self._awaits_learner = True
                return LEARNER_ACTIVITY
            problems = self._find_join_problems() if is_joining else []
        except ExpandError as error:
            # Only the job decides whether the step fails.
            problems = [to_problem(error.summary)]
        if problems:
            return describe_problems(problems)
        return _describe_state(self._state, name, self._traits)

    def _has_learner(self) -> bool:
        if not self._node.is_etcd:
            return False
        peer_url = format_peer_url(self._node.address)
        member = Learner(self._run, self._node.name, peer_url).find_member()
        return member is not None and member.learner

    def _find_join_problems(self) -> list[Problem]:
        """Return what the node still lacks, using only requests about this one node."""
        cluster = self._run.cluster
        node_obj = cluster.kube.node(self._node.name)
        if node_obj is None or not health.is_deployed(node_obj):
            return [to_problem("the kubelet has not registered with the API server yet")]
        problems = health.find_ready_problems(node_obj)
        return problems or verification.find_node_problems(cluster, self._node)


def _describe_state(name: str, node: str, traits: Traits) -> str:
    for state_id, activity in traits.activities.items():
        if name == state_id.format(node=node):
            return activity
    return FUNCTION_ACTIVITIES.get(name) or f'running "{name}"'
