"""Send events on the Salt master's event bus, and follow running orchestrations there.

Salt's event library raises many kinds of exceptions. Events only inform, so none is passed on.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.salt.in_process.dispatch import bind
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

connect = bind("salt.utils.event.get_master_event", returns_instance=True)

TIMEOUT_MS = 1000
# After a failure, events are dropped for this long. Otherwise every step would wait for a timeout.
BACKOFF_S = 30.0

POLL_INTERVAL_S = 0.2
# A busy master sends many events. The rest are left for the next poll.
MAX_EVENTS_PER_POLL = 500
# With a timeout of zero, Salt would wait forever.
READ_TIMEOUT_S = 0.02


class EventBus:
    """Sends events, so that other programs can follow a command's progress."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)
        self._suspended_until = 0.0

    def fire(self, tag: str, payload: Mapping[str, Any]) -> bool:
        """Return whether the bus has accepted the event."""
        if time.monotonic() < self._suspended_until:
            return False
        try:
            # The master may restart during a command, so each event has its own connection.
            bus = connect(self._opts, self._opts["sock_dir"], listen=False)
            try:
                if bus.fire_event(dict(payload), tag, timeout=TIMEOUT_MS):
                    return True
            finally:
                bus.destroy()
        except Exception as error:
            log.warning("the event %s was not sent: %s: %s", tag, type(error).__name__, error)
        self._suspended_until = time.monotonic() + BACKOFF_S
        return False


class StateEvents:
    """Learns which states of running orchestrations have started, for the progress display."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)
        self._bus: Any = None
        self._next_poll = 0.0
        # The states that have started, by the tag of the event that Salt fires for each.
        self._started: dict[str, list[str]] = {}

    def expect(self, jid: str) -> None:
        """Call this before starting the job. Its fork must not share the connection to the bus."""
        self._disconnect()
        self._started[_format_tag(jid)] = []

    def pop_started(self, jid: str) -> list[str]:
        if time.monotonic() >= self._next_poll:
            self._next_poll = time.monotonic() + POLL_INTERVAL_S
            try:
                self._read_events()
            except Exception as error:
                log.warning("cannot read state events: %s: %s", type(error).__name__, error)
                self._next_poll = float("inf")
                self._disconnect()
        started = self._started.get(_format_tag(jid), [])
        names = list(started)
        started.clear()
        return names

    def forget(self, jid: str) -> None:
        self._started.pop(_format_tag(jid), None)
        if not self._started:
            self._disconnect()

    def _disconnect(self) -> None:
        bus, self._bus = self._bus, None
        if bus is not None:
            with suppress(Exception):
                bus.destroy()

    def _read_events(self) -> None:
        if self._bus is None:
            self._bus = connect(self._opts, self._opts["sock_dir"], listen=True)
        for _ in range(MAX_EVENTS_PER_POLL):
            event = self._bus.get_event(wait=READ_TIMEOUT_S, tag="salt/run/", full=True)
            if event is None:
                return
            name = as_mapping(event.get("data")).get("name")
            if name and isinstance(name, str) and event["tag"] in self._started:
                self._started[event["tag"]].append(sanitize(name))


def _format_tag(jid: str) -> str:
    return f"salt/run/{jid}/args"
