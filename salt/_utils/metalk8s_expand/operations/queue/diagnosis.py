"""Detect a Salt master configuration that loses requests, or processes them never or too early."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import parse_qs, urlsplit

from metalk8s_expand.operations.queue.store import read_requests
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.messages import Hint, Problem, Text, build_command, to_problem
from metalk8s_expand.platform.salt.file_server import FileServer

REACTOR_FILE_SUFFIX = "/metalk8s_expand_add.sls"
# An older request that was never attempted means that the worker is not running. The documented
# schedule runs it every minute, and the master checks its schedule just as often.
MAX_PICKUP_DELAY_S = 600.0


def find_queue_problems(opts: Mapping[str, Any], kube: Kube, now: float) -> list[Problem]:
    """Return each sign that the master does not handle events that request a node."""
    problems: list[Text] = []
    for path, saltenv in sorted(_find_reactor_files(opts)):
        try:
            exists = FileServer(opts).has_file(path, saltenv)
        except UnreachableError as error:
            problems.append(error.message)
            continue
        if not exists:
            problems.append(
                f"events that request a node are lost: the reactor's file salt://{path} is not in"
                f" the saltenv {saltenv}; name a saltenv that has it: salt://{path}?saltenv=SALTENV"
            )
    overdue = [
        node
        for node, request in read_requests(kube).items()
        if not (request.attempts or request.error) and now - request.since > MAX_PICKUP_DELAY_S
    ]
    if overdue:
        message = Hint(
            f"nothing processes the queued requests for {format_first_names(overdue)}; process them"
            " now: ",
            build_command("work"),
            "; then schedule that function, with install --reactor or as"
            f" {locate_document('docs/reactor.md')} shows",
        )
        problems.append(message)
    return [to_problem(problem) for problem in problems]


def predict_early_joins(opts: Mapping[str, Any], kube: Kube, names: Sequence[str]) -> list[Problem]:
    """Warn if a request could add these hosts, which are prepared for a later expansion."""
    if not names:
        return []
    messages = []
    if any(REACTOR_FILE_SUFFIX in location for location in _list_reactor_locations(opts)):
        messages.append(
            f"the reactor is on, so an event from any minion can add {format_first_names(names)}"
            " before you run expand; to prevent that, turn it off with install --no-reactor"
        )
    if queued := sorted(read_requests(kube).keys() & set(names)):
        messages.append(
            f"queued requests can add {format_first_names(queued)} the next time that work runs"
        )
    return [Problem("may-join-early", message) for message in messages]


def _find_reactor_files(opts: Mapping[str, Any]) -> set[tuple[str, str]]:
    """Return the path and saltenv of each reference to this extension's reactor file."""
    files = set()
    for location in _list_reactor_locations(opts):
        if not location.startswith("salt://"):
            continue
        url = urlsplit(location)
        if url.path.endswith(REACTOR_FILE_SUFFIX):
            saltenvs = parse_qs(url.query).get("saltenv", ["base"])
            files.add((f"{url.netloc}{url.path}", saltenvs[0]))
    return files


def _list_reactor_locations(opts: Mapping[str, Any]) -> Iterator[str]:
    """Yield every SLS location in the ``reactor`` option, which maps tags to one or several."""
    for entry in opts.get("reactor") or ():
        if not isinstance(entry, Mapping):
            continue
        for locations in entry.values():
            yield from map(str, locations if isinstance(locations, list) else [locations])
