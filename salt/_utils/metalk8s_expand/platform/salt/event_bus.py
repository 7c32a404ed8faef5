"""Send events on the Salt master's event bus."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.platform.salt_calls.events import fire_event

log = logging.getLogger(__name__)

TIMEOUT_MS = 1000
# After a failure, events are dropped for this long. Otherwise every step would wait for a timeout.
BACKOFF_S = 30.0


class EventBus:
    """Sends events on Salt's event bus, so that other programs can follow a command's progress."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)
        self._suspended_until = 0.0

    def fire(self, tag: str, payload: Mapping[str, Any]) -> bool:
        """Send an event and return whether the bus accepted it. Never raises.

        After a failure, further events are dropped for ``BACKOFF_S`` seconds.
        """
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
