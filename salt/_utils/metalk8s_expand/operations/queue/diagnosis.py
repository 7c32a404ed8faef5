"""Detect a Salt master that loses requests for nodes, or processes them never or too early."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from metalk8s_expand.operations.queue.store import read_requests
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.messages import Hint, Notice, build_command, to_notice
from metalk8s_expand.platform.salt.file_server import FileServer

# The documented schedule runs the worker every minute.
MAX_PICKUP_DELAY_S = 600.0
REACTOR_FILE = "/metalk8s_expand_add.sls"


def find_queue_problems(opts: Mapping[str, Any], kube: Kube, now: float) -> list[Notice]:
    return [*_find_missing_reactor_files(opts), *_find_waiting_requests(kube, now)]


def predict_early_joins(opts: Mapping[str, Any], kube: Kube, names: Sequence[str]) -> list[Notice]:
    """Warn if a request could add these hosts before their maintenance window."""
    if not names:
        return []
    messages = []
    if _find_reactor_files(opts.get("reactor")):
        messages.append(
            f"the reactor is on, so an event from any minion can add {format_first_names(names)}"
            " before you run expand; to prevent that, turn it off with install --no-reactor"
        )
    if queued := sorted(read_requests(kube).keys() & set(names)):
        messages.append(f"queued requests add {format_first_names(queued)} when work runs next")
    return [Notice("may-join-early", message) for message in messages]


def _find_reactor_files(option: object) -> set[str]:
    """Return each URL or local path of our file in the nested lists of the option ``reactor``."""
    if isinstance(option, Mapping):
        option = list(option.values())
    if isinstance(option, list):
        return {reference for item in option for reference in _find_reactor_files(item)}
    return {option} if isinstance(option, str) and REACTOR_FILE in option else set()


def _find_missing_reactor_files(opts: Mapping[str, Any]) -> Iterator[Notice]:
    for reference in sorted(_find_reactor_files(opts.get("reactor"))):
        url = urlsplit(reference)
        if url.scheme != "salt":
            continue
        # A salt:// URL has no host: that part is the first directory of its path.
        path = url.netloc + url.path
        saltenv = dict(parse_qsl(url.query)).get("saltenv", "base")
        try:
            if not FileServer(opts).has_file(path, saltenv):
                yield to_notice(
                    f"events that request a node are lost: salt://{path} is not in the saltenv"
                    f" {saltenv}; in the option reactor, append ?saltenv= and one that has it"
                )
        except UnreachableError as error:
            yield to_notice(error.message)


def _find_waiting_requests(kube: Kube, now: float) -> Iterator[Notice]:
    names = [
        name
        for name, request in read_requests(kube).items()
        if not (request.attempts or request.error) and now - request.since > MAX_PICKUP_DELAY_S
    ]
    if names:
        message = f"no schedule processes the requests for {format_first_names(names)}; do it now: "
        yield to_notice(Hint(message, build_command("work")))
