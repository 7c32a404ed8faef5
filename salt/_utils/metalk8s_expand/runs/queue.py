"""Store the requests of events, and process the stored requests, one expansion at a time.

A reaction stores a request, and the master's schedule starts the worker that processes them. The
worker removes a request only after its node is in the cluster, so a killed worker loses no request.

The requests are in the API, where they outlive reactions, workers and the master.
Reactions run in many threads of the master at once, so every write is a compare-and-swap.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qs, urlsplit

from metalk8s_expand.clients.clock import Clock, retry_on_conflict
from metalk8s_expand.clients.kubernetes.leases import Leases, is_alive
from metalk8s_expand.clients.kubernetes.objects import Kube, store_config_map
from metalk8s_expand.clients.salt.file_server import FileServer
from metalk8s_expand.domain.declaration.settings import Settings
from metalk8s_expand.domain.node.spec import first_names
from metalk8s_expand.domain.plan import Plan, SelectPlan
from metalk8s_expand.domain.runs import lease_rules as leases
from metalk8s_expand.domain.runs import queue_rules as rules
from metalk8s_expand.domain.runs.queue_rules import NAME, NAMESPACE, Request
from metalk8s_expand.errors import ExpandError, LockedError, UnreachableError, manual
from metalk8s_expand.reports.run import render_report
from metalk8s_expand.reports.text import Block, block, text_block

Requests = Mapping[str, Request]

# API servers restart during an expansion. With a longer limit, all of the reactor's few threads
# would wait here.
PATIENCE_S = 30.0
PAUSE_S = 0.2
log = logging.getLogger(__name__)

# If the holder of the lock seems dead, the worker waits this much longer than the lease duration,
# which proves it.
SPARE_S = 15.0
REACTION = "/metalk8s_expand_add.sls"
# The documented schedule runs the worker each minute, and Salt looks at it as often.
SERVED_S = 600.0

Result = dict[str, Any]
# Expands the nodes, after a wait of some seconds for the lock. Under the lock, it calls the last
# argument, which returns the part of the plan to execute.
Expand = Callable[[Sequence[str], float, SelectPlan], Result]


def read_requests(kube: Kube) -> dict[str, Request]:
    """Return all requests, the oldest first."""
    return _parsed(kube.config_map(NAMESPACE, NAME))


def change_requests(
    kube: Kube, alter: Callable[[Requests], Requests], clock: Clock
) -> dict[str, Request]:
    """Replace the requests with the result of ``alter`` and return it; write only a difference.

    Raises ConflictError or UnreachableError if that fails for half a minute. ``alter`` may be
    called many times: if the answer to a write was lost, ``change`` reads the requests again and
    repeats the write if it is missing.
    """

    def attempt() -> dict[str, Request]:
        config_map = kube.config_map(NAMESPACE, NAME)
        before = _parsed(config_map)
        after = dict(alter(before))
        if after != before:
            store_config_map(kube, NAMESPACE, NAME, rules.lines(after), config_map)
        return after

    # The pauses are random, so that writers that conflicted do not conflict again.
    return retry_on_conflict(attempt, PATIENCE_S, lambda: PAUSE_S * random.uniform(0.1, 1.9), clock)


def store_request(kube: Kube, node: str, retry: bool = False, *, clock: Clock) -> bool:
    """Store the request for a node and return whether that changed anything."""
    before: Requests = {}

    def alter(requests: Requests) -> Requests:
        nonlocal before
        before = requests
        return rules.with_request(requests, node, clock.now(), retry)

    return change_requests(kube, alter, clock) != before


def _parsed(config_map: Mapping[str, Any] | None) -> dict[str, Request]:
    data = (config_map or {}).get("data") or {}
    requests = [rules.parse(node, str(stored)) for node, stored in data.items()]
    return {
        request.node: request
        for request in sorted(requests, key=lambda request: (request.since, request.node))
    }


def request(
    kube: Kube, declared: Callable[[], Settings], node: object, retry: bool, clock: Clock
) -> Result:
    """Store the request for one declared node.

    SettingsError for any other value; the queue stores nothing of it.
    """
    name = rules.name(node)
    # Only the first of many equal events renders the pillar.
    if name not in read_requests(kube) and name not in declared().nodes:
        raise rules.refusal(name, "the pillar does not declare it")
    return {"node": name, "changed": store_request(kube, name, retry, clock=clock)}


def rows(kube: Kube) -> list[Result]:
    """Return the requests for ``status``, the oldest first."""
    return [stored.as_dict() for stored in read_requests(kube).values()]


def problems(opts: Mapping[str, Any], kube: Kube, now: float) -> list[str]:
    """Return why requests are lost or wait: a reactor without its file, or no schedule."""
    found = []
    for path, saltenv in sorted(_reactions(opts)):
        try:
            is_served = FileServer(opts).has_file(path, saltenv)
        except UnreachableError as error:
            found.append(error.message)
            continue
        if not is_served:
            found.append(
                f"events that request a node are lost: the reactor's file salt://{path} is not in"
                f" the saltenv {saltenv}; name a saltenv that has it: salt://{path}?saltenv=SALTENV"
            )
    # The worker tries each request as soon as it runs.
    waiting = [
        node
        for node, stored in read_requests(kube).items()
        if not stored.attempts and now - stored.since > SERVED_S
    ]
    if waiting:
        found.append(
            f"{first_names(waiting)} wait in the queue, and metalk8s_expand.work has not run: run"
            " it with salt-run, and add it to the master's schedule as"
            f" {manual('docs/automate.md')} shows"
        )
    return found


def _reactions(opts: Mapping[str, Any]) -> set[tuple[str, str]]:
    """Return path and saltenv of each configured file with the reaction of this project."""
    texts = [
        str(path)
        for entry in opts.get("reactor") or ()
        if isinstance(entry, Mapping)
        for paths in entry.values()
        for path in (paths if isinstance(paths, list) else [paths])
    ]
    parsed = [urlsplit(text) for text in texts if text.startswith("salt://")]
    return {
        (f"{url.netloc}{url.path}", parse_qs(url.query).get("saltenv", ["base"])[0])
        for url in parsed
        if url.path.endswith(REACTION)
    }


@dataclass
class QueueWorker:
    """One execution of the queue worker."""

    kube: Kube
    leases: Leases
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
        lease, wait_s = leases.of(self.leases.get()), 0.0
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
            "queue": [item.as_dict() for item in known.values()] if known else rows(self.kube),
            "retcode": int((report or {}).get("retcode", 0)),
        }


def render_requests(result: Mapping[str, Any]) -> list[Block]:
    """Return the document for the result of the worker: its expansion, and what remains."""
    blocks = render_report(result["report"]) if result["report"] else []
    if result["locked"]:
        blocks.append(text_block(f"Another run is active, the requests stay: {result['locked']}"))
    if result["queue"]:
        names = [row["node"] for row in result["queue"]]
        blocks.append(block(rules.text(result["queue"]), "requests", names))
    return blocks or [text_block("No request is pending.")]
