"""Send and receive events on the master's event bus."""

from typing import Any, Dict, Mapping, Optional

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt


@runs_in_salt
def fire_event(opts: Dict[str, Any], tag: str, payload: Dict[str, Any], timeout_ms: int) -> bool:
    """Send one event over a new connection, and return whether the bus accepted it."""
    import salt.utils.event

    with salt.utils.event.get_master_event(opts, opts["sock_dir"], listen=False) as event:
        return bool(event.fire_event(payload, tag, timeout=timeout_ms))


@runs_in_salt
class EventListener:
    """A connection that receives the master's events."""

    def __init__(self, opts: Dict[str, Any]) -> None:
        import salt.utils.event

        self._bus = salt.utils.event.get_master_event(opts, opts["sock_dir"], listen=True)

    def read(self, tag_prefix: str, timeout_s: float) -> Optional[Mapping[str, Any]]:
        """Return the ``tag`` and ``data`` of the next matching event, or None after the timeout."""
        event: Optional[Mapping[str, Any]] = self._bus.get_event(
            wait=timeout_s, tag=tag_prefix, full=True
        )
        return event

    def close(self) -> None:
        self._bus.destroy()
