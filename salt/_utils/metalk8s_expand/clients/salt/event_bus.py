"""Publish events on the Salt master's event bus."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import Any

log = logging.getLogger(__name__)

TIMEOUT_MS = 1000
# After a failed event the bus gets no events for this time: otherwise a run would wait a second
# at each step.
REST_S = 30.0


class EventBus:
    """The event bus of this master, for consumers that follow a run."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)
        self._rests_until = 0.0

    def fire(self, tag: str, payload: Mapping[str, Any]) -> bool:
        """Send an event and return whether the bus accepted it. Never raises."""
        if time.monotonic() < self._rests_until:
            return False
        import salt.utils.event

        try:
            # A run may last longer than the master process, so each event has its own connection.
            with salt.utils.event.get_master_event(
                self._opts, self._opts["sock_dir"], listen=False
            ) as event:
                taken = bool(event.fire_event(dict(payload), tag, timeout=TIMEOUT_MS))
        # Salt's event library raises many exceptions, and none of them is a reason to stop a run.
        except Exception as exc:
            log.warning("the event %s was not sent: %s: %s", tag, type(exc).__name__, exc)
            taken = False
        if not taken:
            self._rests_until = time.monotonic() + REST_S
        return taken
