"""Send events on the Salt master's event bus, and follow running orchestrations there."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.platform.salt.orchestration_result import parse_state_event
from metalk8s_expand.platform.salt_calls.master import EventListener, fire_event

log = logging.getLogger(__name__)

TIMEOUT_MS = 1000
# After a failure, events are dropped for this long. Otherwise every step would wait for a timeout.
BACKOFF_S = 30.0


# Salt fires salt/run/JID/args when a state of an orchestration starts its job.
TAG_PREFIX = "salt/run/"
TAG_SUFFIX = "args"
POLL_INTERVAL_S = 0.2
# A busy master sends many events. The rest are left for the next poll.
MAX_EVENTS_PER_POLL = 500
# With a timeout of zero, Salt would return without reading the events that are already queued.
READ_TIMEOUT_S = 0.02


class EventBus:
    """Sends events on Salt's event bus, so that other programs can follow a command's progress."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)
        self._suspended_until = 0.0

    def fire(self, tag: str, payload: Mapping[str, Any]) -> bool:
        """Send an event and return whether the bus accepted it. Never raises."""
        if time.monotonic() < self._suspended_until:
            return False
        try:
            # The master may restart while a command is running, so each event uses a new
            # connection.
            accepted = fire_event(self._opts, tag, dict(payload), TIMEOUT_MS)
        # Salt's event library raises many kinds of exceptions, and none should abort the command.
        except Exception as exc:
            log.warning("the event %s was not sent: %s: %s", tag, type(exc).__name__, exc)
            accepted = False
        if not accepted:
            self._suspended_until = time.monotonic() + BACKOFF_S
        return accepted


class StateEvents:
    """Reads Salt's event bus to learn which states of running orchestrations have started.

    This is used only to display progress. Call ``close`` before forking, or the child process would
    share the connection to the bus.
    """

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)
        self._bus: EventListener | None = None
        self._is_enabled = True
        self._last_poll = float("-inf")
        self._started_states: dict[str, list[str]] = {}

    def expect(self, jid: str) -> None:
        """Call this before starting the job, so that none of its events are missed."""
        self._started_states.setdefault(jid, [])

    def pop_started(self, jid: str) -> list[str]:
        """Return the job's states that have started since the last call. Never raises."""
        if self._is_enabled and time.monotonic() - self._last_poll >= POLL_INTERVAL_S:
            self._last_poll = time.monotonic()
            try:
                self._read_events()
            # Salt's event library raises many kinds of exceptions, and none should be fatal.
            except Exception as exc:
                self._is_enabled = False
                log.warning("cannot read state events: %s: %s", type(exc).__name__, exc)
                self.close()
        names = self._started_states.get(jid)
        if not names:
            return []
        self._started_states[jid] = []
        return names

    def forget(self, jid: str) -> None:
        self._started_states.pop(jid, None)
        if not self._started_states:
            self.close()

    def close(self) -> None:
        """Disconnect from the event bus. A later ``pop_started`` connects again."""
        bus, self._bus = self._bus, None
        if bus is not None:
            try:
                bus.close()
            except Exception as exc:
                log.warning("cannot close the event bus: %s: %s", type(exc).__name__, exc)

    def _read_events(self) -> None:
        if self._bus is None:
            self._bus = EventListener(self._opts)
        for _ in range(MAX_EVENTS_PER_POLL):
            event = self._bus.read(TAG_PREFIX, READ_TIMEOUT_S)
            if event is None:
                return
            jid, _, suffix = str(event["tag"]).removeprefix(TAG_PREFIX).partition("/")
            if suffix != TAG_SUFFIX:
                continue
            name = parse_state_event(event.get("data"))
            if name and jid in self._started_states:
                self._started_states[jid].append(name)
