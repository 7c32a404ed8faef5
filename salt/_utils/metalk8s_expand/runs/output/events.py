"""Build the events that are sent on Salt's event bus while nodes are added or removed.

A run sends an event when it starts and ends, and when each step of a node starts and ends. Tags and
payloads are part of the public interface; see docs/reference.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import ExpandError

TAG_PREFIX = "metalk8s_expand"
# The bus rejects events of a megabyte, so strings are truncated. The report has the full text.
MAX_TEXT_LENGTH = 500

# A tag and its payload. There, ``expansion`` is the run ID, even if the run removes a node.
Event = tuple[str, Mapping[str, Any]]


class StepState(StrEnum):
    STARTED = "started"
    DONE = "done"
    FAILED = "failed"


def build_step_event(
    run: str,
    node: str,
    name: str,
    state: StepState,
    elapsed: float = 0.0,
    job: str | None = None,
    error: BaseException | None = None,
) -> Event:
    payload = {
        "expansion": run,
        "node": node,
        "step": str(name),
        "state": str(state),
        "elapsed_s": round(elapsed, 3),
        "job": job or None,
        "error": _summarize_error(error),
    }
    return f"{TAG_PREFIX}/{run}/{node}/{name}", payload


def build_start_event(run: str, command: str, host: str) -> Event:
    payload = {"expansion": run, "doing": command[:MAX_TEXT_LENGTH], "host": host}
    return f"{TAG_PREFIX}/{run}/started", payload


def build_end_event(
    run: str, command: str, outcome: str, elapsed: float, retcode: int, error: BaseException | None
) -> Event:
    payload = {
        "expansion": run,
        "doing": command[:MAX_TEXT_LENGTH],
        "outcome": str(outcome),
        "elapsed_s": round(elapsed, 3),
        "retcode": retcode,
        "error": _summarize_error(error),
    }
    return f"{TAG_PREFIX}/{run}/ended", payload


def _summarize_error(error: BaseException | None) -> dict[str, object] | None:
    if error is None:
        return None
    if isinstance(error, ExpandError):
        retcode = error.retcode
        message = error.message[:MAX_TEXT_LENGTH]
    else:
        # The message and traceback of an unexpected exception could contain secrets.
        retcode = ExpandError.retcode
        message = "unexpected; the traceback is in the master's log"
    return {"type": type(error).__name__, "retcode": retcode, "message": message}
