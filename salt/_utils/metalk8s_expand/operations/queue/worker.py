"""Process the queue, one expansion at a time. This worker is no Kubernetes worker node."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_deployment
from metalk8s_expand.cluster.nodes.health import is_deployed
from metalk8s_expand.cluster.workloads.loss_rules import describe_losses
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan, SelectPlan
from metalk8s_expand.operations.queue import store
from metalk8s_expand.operations.queue.rules import Request, format_requests
from metalk8s_expand.operations.queue.store import Requests, delete_requests, read_requests
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.messages import build_message_block, render_warnings
from metalk8s_expand.platform.console.text import Block, build_text_block
from metalk8s_expand.platform.errors import ExpandError, LockedError
from metalk8s_expand.platform.kubernetes.client import Kube, LeaseClient
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import (
    Hint,
    Notice,
    build_command,
    label_with_node,
    serialize_details,
)
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.holder import is_alive
from metalk8s_expand.runs.reports.loader import UNSUCCESSFUL, LoadedNode, load_report
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.report import add_note
from metalk8s_expand.runs.unfinished import find_left_out

log = logging.getLogger(__name__)


LEASE_MARGIN_S = 15.0
MAX_LOGGED_NAMES = 10
# These errors keep a node from starting because of the state of other nodes.
HELD_BACK_CODES = (
    "control-plane-unhealthy",
    "membership-change-in-progress",
    "pod-network-unconfirmed",
)

StoredReport = dict[str, Any]
# Runs an expansion. The arguments are the node names, the seconds to wait for the lock, and a
# function that is called under the lock to select the part of the plan to run.
RunExpansion = Callable[[Sequence[str], float, SelectPlan], StoredReport]

DEPLOYED_CODE = "node-already-deployed"


@dataclass(frozen=True)
class WorkerResult:
    # None if no expansion was run.
    report: StoredReport | None
    # Why requests were dropped without an attempt: their nodes are deployed, or were removed.
    skipped: Mapping[str, Notice]
    queue: Requests
    # The error message if another run holds the lock.
    locked: str | None = None

    def as_dict(self) -> dict[str, Any]:
        deployed = [name for name, why in self.skipped.items() if why.code == DEPLOYED_CODE]
        return {
            "report": self.report,
            # If no expansion was run, the requested nodes that are already deployed.
            "done": [] if self.report else sorted(deployed),
            "skipped": serialize_details(self.skipped.values()),
            "locked": self.locked,
            "queue": [request.as_dict() for request in self.queue.values()],
            "retcode": self.report["retcode"] if self.report else 0,
        }


@dataclass
class QueueWorker:
    """Each instance serves one call of ``process``."""

    kube: Kube
    leases: LeaseClient
    # Renders the pillar. It is only called if there are requests.
    load_settings: Callable[[], Settings]
    expand: RunExpansion
    clock: Clock
    # The nodes for which this pass has recorded the start of an attempt.
    _attempted: list[str] = field(default_factory=list, init=False)
    _skipped: dict[str, Notice] = field(default_factory=dict, init=False)

    def process(self) -> WorkerResult:
        """Add the nodes whose requests are due. If another run holds the lock, they stay queued.

        A node's error is stored in its request. One of the whole expansion is also raised.
        """
        requests = read_requests(self.kube)
        if not requests:
            return self._build_result()
        settings = self.load_settings()
        requests = self._drop_undeclared(requests, settings)
        due = [name for name, request in requests.items() if request.is_due(self.clock.now())]
        try:
            self._skip(settings, list(requests))
            due = [name for name in due if name not in self._skipped]
            return self._expand_nodes(settings, due, requests) if due else self._build_result()
        except LockedError as error:
            if not self._attempted:
                return self._build_result(locked=error.message)
            self._store_error(error, self._attempted)
            raise
        except ExpandError as error:
            self._store_error(error, self._attempted or due)
            raise

    def _drop_undeclared(self, requests: Requests, settings: Settings) -> dict[str, Request]:
        undeclared = [name for name in requests if name not in settings.nodes]
        if undeclared:
            names = ascii(undeclared[:MAX_LOGGED_NAMES])
            log.warning("dropping the requests for nodes that are no longer declared: %s", names)
            delete_requests(self.kube, undeclared, self.clock)
        return {name: request for name, request in requests.items() if name in settings.nodes}

    def _skip(self, settings: Settings, names: Sequence[str]) -> None:
        skips = find_skips(self.kube, settings, names)
        delete_requests(self.kube, skips, self.clock)
        self._skipped |= skips

    def _expand_nodes(
        self, settings: Settings, names: Sequence[str], requests_before: Requests
    ) -> WorkerResult:
        def select_nodes(plan: Plan) -> Plan:
            # Another run may have added or removed a node before this one took the lock.
            self._skip(settings, names)
            plan = self._record_attempts_and_select_nodes(plan.without(self._skipped))
            return _put_failed_last(plan, requests_before)

        report = self.expand(names, self._choose_lock_timeout(), select_nodes)
        nodes = load_report(report).nodes
        held_back = {node.name for node in nodes if _was_held_back(node)}
        if held_back.issuperset(self._attempted):
            # No other node took their turn. Unless this pass counts, it repeats forever, and its
            # etcd snapshots replace the older ones.
            held_back.clear()
        errors = {
            node.name: node.error.headline.text if node.error else node.skipped or "it failed"
            for node in nodes
            if node.outcome in UNSUCCESSFUL
        }

        def record_error(request: Request) -> Request:
            if request.node in held_back:
                request = request.cancel_attempt(requests_before[request.node].last)
            return request.with_error(errors[request.node])

        try:
            self._update(errors, record_error)
            delete_requests(
                self.kube, [node.name for node in nodes if node.name not in errors], self.clock
            )
            return self._build_result(report)
        except ExpandError as error:
            # The report must not be lost. The next pass will find the completed requests.
            note = f"could not update the queue, so it is shown as before the run: {error.message}"
            add_note(report, Notice("queue-not-updated", note))
            return WorkerResult(report, self._skipped, requests_before)

    def _choose_lock_timeout(self) -> float:
        """Only wait for a holder that appears dead, and then until its Lease has expired."""
        lease = rules.parse_lease(self.leases.get())
        if lease and lease.holder and not is_alive(lease, self.clock.now()):
            return lease.duration + LEASE_MARGIN_S
        return 0.0

    def _record_attempts_and_select_nodes(self, plan: Plan) -> Plan:
        """Leave out the rejected nodes, so that they do not hold up the others."""
        delete_requests(self.kube, plan.unchanged, self.clock)
        blockers = {node_plan.name: str(node_plan.blocker) for node_plan in plan.rejected}
        for node_plan in plan.nodes:
            if rows := describe_losses(plan.consent.select_refused(node_plan.losses)):
                review = plan.build_preview_command(node_plan.name)
                message = Hint("a request cannot accept a loss: ", rows[0], "; see all: ", review)
                blockers[node_plan.name] = str(message)
        # A removal may have deleted a request before this run took the lock.
        withdrawn = {node_plan.name for node_plan in plan.nodes} - read_requests(self.kube).keys()
        remaining = plan.without({*blockers, *withdrawn})
        names = [node_plan.name for node_plan in remaining.nodes]
        now = self.clock.now()

        def record_attempt(request: Request) -> Request:
            request = request.start_attempt(now)
            blocker = blockers.get(request.node)
            return request.with_error(blocker) if blocker else request

        self._update([*names, *blockers], record_attempt)
        self._attempted = names
        return remaining

    def _update(self, names: Collection[str], transform: Callable[[Request], Request]) -> None:
        def update(requests: Requests) -> Requests:
            return {
                name: transform(request) if name in names else request
                for name, request in requests.items()
            }

        if names:
            store.change_requests(self.kube, update, self.clock)

    def _store_error(self, error: ExpandError, names: Sequence[str]) -> None:
        """Store an error of the whole expansion in these requests, without counting an attempt."""
        try:
            self._update(names, lambda request: request.with_error(error.message))
        except ExpandError as write_error:
            log.warning("could not store the error in the queue: %s", write_error.message)

    def _build_result(
        self, report: StoredReport | None = None, locked: str | None = None
    ) -> WorkerResult:
        return WorkerResult(report, self._skipped, read_requests(self.kube), locked)


def _put_failed_last(plan: Plan, requests: Requests) -> Plan:
    """Order the nodes by their attempts, because early failures make a run skip the rest."""

    def rank(node_plan: NodePlan) -> tuple[bool, int]:
        return not node_plan.node.is_control_plane, requests[node_plan.name].attempts

    return replace(plan, nodes=tuple(sorted(plan.nodes, key=rank)))


def _was_held_back(node: LoadedNode) -> bool:
    """Return whether a node was left out through no fault of its own."""
    if node.error:
        return node.error.code in HELD_BACK_CODES
    # A host that fails its checks is skipped too.
    return bool(node.skipped) and all(step.ok for step in node.steps)


def render_requests(result: WorkerResult) -> list[Block]:
    blocks = render_report(result.report) if result.report else []
    blocks += render_warnings(list(result.skipped.values()))
    if result.locked:
        message = f"Another run is active, so the requests stay queued: {result.locked}"
        blocks.append(build_text_block(message))
    if result.queue:
        listing = format_requests(result.queue.values())
        blocks.append(build_message_block(listing, "requests", result.queue))
    return blocks or [build_text_block("No request is pending.")]


def find_skips(kube: Kube, settings: Settings, names: Sequence[str]) -> dict[str, Notice]:
    """Return why a request must not change some of these nodes.

    Any minion can send a request, for example at every boot, so one only ever adds a new node.
    """
    record = read_journal(kube)
    node_objects = {get_name(node_obj): node_obj for node_obj in kube.nodes()}
    left_out = find_left_out(record, node_objects, settings.nodes)
    skips = {}
    for name in names:
        node_obj = node_objects.get(name, {})
        # Its kubelet reports long before a node's first deployment is over.
        is_joining = record and record.get(name).is_joining and is_cordoned_by_deployment(node_obj)
        if name in left_out:
            skips[name] = left_out[name]
        elif is_deployed(node_obj) and not is_joining:
            message = Hint(
                "it is already deployed, so a request does not change it; see what it needs: ",
                build_command("plan", name),
            )
            skips[name] = label_with_node(DEPLOYED_CODE, name, message)
    return skips
