"""Describe what a node's orchestration is doing, for the progress output."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.hints import Text
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.salt.minions import MAX_PING_ATTEMPTS, PING
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.wait_notice import WaitNotice, describe_problems

log = logging.getLogger(__name__)

# An orchestration normally takes a while, so its first progress line comes later than usual.
FIRST_LINE_S = 60.0
# How often a node that is slow to join is checked for the reason.
CHECK_INTERVAL_S = 30.0
# How often the minion is pinged while one state keeps running, if only one node is being deployed.
PING_INTERVAL_S = 20.0
PING_TIMEOUT_S = 3.0
UNRESPONSIVE_MINION = (
    "its minion does not respond: the host may be down, restarting or overloaded; waiting for"
    " Salt's result"
)
# For a state that calls a function or a runner, Salt's event has that name instead of the state ID.
FUNCTION_ACTIVITIES: Mapping[str, str] = {
    "mine.update": "updating the Salt mine",
    "saltutil.refresh_pillar": "refreshing pillar data",
    "saltutil.sync_all": "syncing Salt modules to the node",
    "state.orchestrate": "running a nested orchestration",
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
        self._checked_at = run.clock.monotonic()
        self._step = step
        self._pinged_at = self._checked_at
        self._missed_pings = 0

    def update(self, started_states: Sequence[str]) -> None:
        """Take the states that have started since the last call. Call this on every poll."""
        now = self._run.clock.monotonic()
        for state in started_states:
            log.debug("node %s: state started: %s", self._node.name, state)
            self._state = state
            self._activity = _describe_state(state, self._node.name, self._traits)
            self._checked_at = self._pinged_at = now
            self._missed_pings = 0
        join_state = self._traits.join_state.format(node=self._node.name)
        is_joining = bool(join_state) and self._state == join_state
        if is_joining and now - self._checked_at >= CHECK_INTERVAL_S:
            problems = self._find_join_problems()
            if problems:
                self._activity = describe_problems(problems)
            else:
                self._activity = _describe_state(self._state, self._node.name, self._traits)
            self._checked_at = self._run.clock.monotonic()
        if self._state:
            self._ping_if_due()
        is_unresponsive = self._missed_pings >= MAX_PING_ATTEMPTS
        self._notice.update(UNRESPONSIVE_MINION if is_unresponsive else self._activity)

    def _ping_if_due(self) -> None:
        """Tell the operator when the minion stops responding, which Salt takes minutes to report.

        This never fails the step, because a slow or restarting host is as silent as a dead one.
        """
        run, name = self._run, self._node.name
        # A missed ping holds up all nodes for a few seconds, so they share one rate.
        interval_s = PING_INTERVAL_S * max(1, len(run.journal.record.current_steps))
        if run.clock.monotonic() - self._pinged_at < interval_s:
            return
        try:
            minions = run.cluster.minions()
            if not minions.accepted([name]):
                return
            # An overloaded master can take much longer to publish the job.
            with run.keep_alive():
                is_missed = not minions.run_job([name], PING, [], limit_s=PING_TIMEOUT_S)
        except ExpandError as error:
            log.debug("node %s: cannot ping its minion: %s", name, error.message)
            return
        finally:
            self._pinged_at = run.clock.monotonic()
        if not is_missed and self._missed_pings >= MAX_PING_ATTEMPTS:
            run.progress(name, self._step, "its minion responds again")
        self._missed_pings = self._missed_pings + 1 if is_missed else 0
        if self._missed_pings == MAX_PING_ATTEMPTS:
            run.progress(name, self._step, UNRESPONSIVE_MINION)

    def _find_join_problems(self) -> list[Problem]:
        """Return what the node still lacks, using only requests about this one node."""
        cluster = self._run.cluster
        try:
            node_obj = cluster.kube.node(self._node.name)
            if node_obj is None or not health.is_deployed(node_obj):
                return [to_problem("the kubelet has not registered with the API server yet")]
            problems = health.find_ready_problems(node_obj)
            return problems or verification.find_node_problems(cluster, self._node)
        except ExpandError as error:
            # Only the job decides whether the step fails.
            return [to_problem(error.summary)]


def _describe_state(name: str, node: str, traits: Traits) -> str:
    for state_id, activity in traits.activities.items():
        if name == state_id.format(node=node):
            return activity
    return FUNCTION_ACTIVITIES.get(name) or f'running "{name}"'
