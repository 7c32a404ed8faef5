"""Tell the operator what an orchestration is doing, or why its node has not joined yet."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from metalk8s_expand.cluster.etcd.members import format_peer_url
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.operations.expansion.host_watch import UNRESPONSIVE_MINION
from metalk8s_expand.operations.learners import Learner
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems

log = logging.getLogger(__name__)

# An orchestration normally takes a while, so its first progress line comes later than usual.
FIRST_LINE_S = 60.0
CHECK_INTERVAL_S = 30.0
# For a state that calls a runner, Salt's event has that name instead of the state ID. A deployment
# that does not manage its etcd member waits for it in this one.
NESTED_ORCHESTRATION = "state.orchestrate"
LEARNER_ACTIVITY = "waiting for its etcd learner to start, copy the database and catch up"


class JobActivity:
    def __init__(self, run: RunContext, node: NodeSpec, step: str, traits: Traits) -> None:
        self._run = run
        self._node = node
        self._activities = {k.format(node=node.name): v for k, v in traits.activities.items()}
        self._join_state = traits.join_state.format(node=node.name)
        self._notice = WaitNotice(run.progress, run.clock, node.name, step, FIRST_LINE_S)
        self._state = ""
        self._activity = "starting the orchestration"
        self._checked_at = run.clock.monotonic()

    def update(self, started_states: Sequence[str], is_minion_unresponsive: bool) -> None:
        """Take the states that have started since the last call. Call this on every poll."""
        now = self._run.clock.monotonic()
        for state in started_states:
            log.debug("node %s: state started: %s", self._node.name, state)
            self._state, self._checked_at = state, now
            self._activity = self._describe_state()
        if self._state and now - self._checked_at >= CHECK_INTERVAL_S:
            self._activity = self._explain_delay() or self._describe_state()
            self._checked_at = self._run.clock.monotonic()
        # A learner's copy can saturate the link, which also delays the minion.
        is_silent = is_minion_unresponsive and self._activity != LEARNER_ACTIVITY
        self._notice.update(UNRESPONSIVE_MINION if is_silent else self._activity)

    def _describe_state(self) -> str:
        return self._activities.get(self._state) or f'running "{self._state}"'

    def _explain_delay(self) -> str | None:
        """Use only requests about this one node."""
        cluster, node = self._run.cluster, self._node
        try:
            if node.is_etcd and self._state in (self._join_state, NESTED_ORCHESTRATION):
                member = Learner(self._run, node.name, format_peer_url(node.address)).find_member()
                if member and member.learner:
                    return LEARNER_ACTIVITY
            if self._state != self._join_state:
                return None
            node_obj = cluster.kube.node(node.name) or {}
            if not health.is_deployed(node_obj):
                return "waiting: the kubelet has not registered with the API server yet"
            problems = health.find_ready_problems(node_obj)
            problems = problems or verification.find_node_problems(cluster, node)
        except ExpandError as error:
            # Only the job decides whether the step fails.
            problems = [error.as_notice]
        return describe_problems(problems) if problems else None
