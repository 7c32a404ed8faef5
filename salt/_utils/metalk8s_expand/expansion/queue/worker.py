"""Process the stored requests, one expansion at a time."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.lease import LeaseClient
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import ExpandError, LockedError
from metalk8s_expand.expansion.plan import Plan, SelectPlan
from metalk8s_expand.expansion.queue.rules import Request
from metalk8s_expand.expansion.queue.store import (
    Requests,
    change_requests,
    list_requests,
    read_requests,
)
from metalk8s_expand.runs import lock_rules
from metalk8s_expand.runs.lock_holder import is_alive

log = logging.getLogger(__name__)


# If the holder of the lock seems dead, the worker waits this much longer than the lease duration,
# which proves it.
SPARE_S = 15.0

Result = dict[str, Any]
# Expands the nodes, after a wait of some seconds for the lock. Under the lock, it calls the last
# argument, which returns the part of the plan to execute.
Expand = Callable[[Sequence[str], float, SelectPlan], Result]


@dataclass
class QueueWorker:
    """One execution of the queue worker."""

    kube: Kube
    leases: LeaseClient
    declared: Callable[[], Settings]
    plan: Callable[[Settings, Sequence[str]], Plan]
    expand: Expand
    clock: Clock
    begun: list[str] = field(default_factory=list)

    def process(self) -> Result:
        """Expand the nodes whose requests are due.

        The error of one node is stored in its request. An error of the whole expansion is raised.
        """
        stored = read_requests(self.kube)
        if not stored:
            return self._result()
        declared = self.declared()
        gone = [name for name in stored if name not in declared.nodes]
        if gone:
            log.warning(
                "requests of nodes that the pillar no longer declares are dropped: %s",
                ascii(gone[:10]),
            )
            self._remove(gone)
        requests = {name: item for name, item in stored.items() if name not in gone}
        due = [name for name, request in requests.items() if request.is_due(self.clock.now())]
        try:
            settled = self.plan(declared, list(requests)).unchanged
            self._remove(settled)
            due = [name for name in due if name not in settled]
            return self._expanded(due, requests) if due else self._result(done=settled)
        except LockedError as error:
            if not self.begun:
                return self._result(locked=error.message)
            self._note(error, self.begun)
            raise
        except ExpandError as error:
            self._note(error, self.begun or due)
            raise

    def _expanded(self, due: Sequence[str], before: Requests) -> Result:
        lease, wait_s = lock_rules.parse_lease(self.leases.get()), 0.0
        if lease and lease.holder and not is_alive(lease, self.clock.now()):
            # The holder of the lock seems dead: the lease duration and a margin prove it.
            wait_s = lease.duration + SPARE_S
        report = self.expand(due, wait_s, self._admit)
        succeeded, failures = [], {}
        for node in report.get("nodes", ()):
            if node["ok"]:
                succeeded.append(node["name"])
            else:
                error = (node["error"] or {}).get("message")
                failures[node["name"]] = str(error or node["skipped"] or "it failed")
        try:
            self._alter(failures, lambda request: request.failed(failures[request.node]))
            self._remove(succeeded)
            return self._result(report)
        except ExpandError as error:
            # The report lists the changes, and the next worker finds which requests are done.
            note = f"the queue is shown as before the run, since its update failed: {error.message}"
            return self._result({**report, "notes": [*report.get("notes", ()), note]}, known=before)

    def _admit(self, plan: Plan) -> Plan:
        """Return the part of the plan to execute; called while the run holds the lock.

        A refused node does not delay the other nodes. The worker records each attempt before it
        starts.
        """
        self._remove(plan.unchanged)
        refused = {item.node.name: item.refused or "" for item in plan.refused}
        admitted = plan.without(refused)
        names, now = [item.node.name for item in admitted.nodes], self.clock.now()

        def tried(request: Request) -> Request:
            if request.node in refused:
                return request.refused(refused[request.node], now)
            return request.begun(now)

        self._alter([*names, *refused], tried)
        self.begun = names
        return admitted

    def _remove(self, names: Sequence[str]) -> None:
        if names:
            change_requests(
                self.kube,
                lambda requests: {name: requests[name] for name in requests if name not in names},
                self.clock,
            )

    def _alter(self, names: Collection[str], move: Callable[[Request], Request]) -> None:
        """Replace the requests of these nodes, as far as they are still stored."""

        def alter(requests: Requests) -> Requests:
            return {
                name: move(request) if name in names else request
                for name, request in requests.items()
            }

        if names:
            change_requests(self.kube, alter, self.clock)

    def _note(self, error: ExpandError, names: Sequence[str]) -> None:
        """Record why none of these requests was completed.

        A failure before the start of an attempt does not count as an attempt.
        """
        try:
            self._alter(names, lambda request: request.failed(error.message))
        except ExpandError as again:
            log.warning("the error of the requests was not stored: %s", again.message)

    def _result(
        self,
        report: Result | None = None,
        done: Sequence[str] = (),
        locked: str | None = None,
        known: Requests | None = None,
    ) -> Result:
        return {
            "report": report,
            "done": sorted(done),
            "locked": locked,
            "queue": [item.as_dict() for item in known.values()]
            if known
            else list_requests(self.kube),
            "retcode": int((report or {}).get("retcode", 0)),
        }
