"""Events of a run on Salt's event bus: tags and payloads, as docs/reference.md has them."""

from __future__ import annotations

from typing import Any

from metalk8s_expand.errors import ExpandError

PREFIX = "metalk8s_expand"
STARTED = "started"
DONE = "done"
FAILED = "failed"
# Limit of any text in an event: the bus refuses events of a megabyte, and the report has the rest.
MAX_TEXT_LENGTH = 500

Event = tuple[str, dict[str, Any]]


def build_step_event(
    run: str,
    node: str,
    name: str,
    state: str,
    elapsed: float = 0.0,
    job: str | None = None,
    error: BaseException | None = None,
) -> Event:
    """Return the event of a step that has started, is done or has failed.

    ``elapsed`` is in seconds. ``job`` is the ID of the step's Salt job.
    """
    return f"{PREFIX}/{run}/{node}/{name}", {
        "expansion": run,
        "node": node,
        "step": str(name),
        "state": state,
        "elapsed_s": round(elapsed, 3),
        "job": job or None,
        "error": _error(error),
    }


def build_start_event(run: str, doing: str, host: str) -> Event:
    """Return the event of a run that acquired the lock."""
    return f"{PREFIX}/{run}/started", {
        "expansion": run,
        "doing": doing[:MAX_TEXT_LENGTH],
        "host": host,
    }


def build_end_event(
    run: str, doing: str, outcome: str, elapsed: float, retcode: int, error: BaseException | None
) -> Event:
    """Return the event of a run that released the lock.

    ``retcode`` is the exit code of the run's command, ``elapsed`` is in seconds.
    """
    return f"{PREFIX}/{run}/ended", {
        "expansion": run,
        "doing": doing[:MAX_TEXT_LENGTH],
        "outcome": outcome,
        "elapsed_s": round(elapsed, 3),
        "retcode": retcode,
        "error": _error(error),
    }


def _error(error: BaseException | None) -> dict[str, Any] | None:
    """Return the class, exit code and message of an error.

    The event never contains a traceback, because the values in it are unchecked for secrets.
    """
    if error is None:
        return None
    retcode, message = 1, "unexpected; the traceback is in the master's log"
    if isinstance(error, ExpandError):
        retcode, message = error.retcode, error.message[:MAX_TEXT_LENGTH]
    return {"type": type(error).__name__, "retcode": retcode, "message": message}
