"""Explain why stored requests are lost or are not being processed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qs, urlsplit

from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.salt.file_server import FileServer
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.documentation import locate_document
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.expansion.queue.store import read_requests

REACTION = "/metalk8s_expand_add.sls"
# The documented schedule runs the worker each minute, and Salt looks at it as often.
SERVED_S = 600.0


def find_problems(opts: Mapping[str, Any], kube: Kube, now: float) -> list[str]:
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
            f"{format_first_names(waiting)} wait in the queue, and metalk8s_expand.work has"
            " not run: run"
            " it with salt-run, and add it to the master's schedule as"
            f" {locate_document('docs/automate.md')} shows"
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
