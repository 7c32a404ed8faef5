"""Read the return of ``state.orchestrate``: results, durations and failures of its states.

The return values of its states are read too. Salt reports success for a runner that returns its
failure as a value, as older runners of MetalK8s do, and for a runner called with wrong arguments.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.console.names import MAX_FIRST_NAMES
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]


# Salt returns this text for a runner that raised a TypeError, and no other sign of the failure.
INVALID = "Passed invalid arguments"
NO_RESPONSE = "it did not return, or returned False"
# Salt's comment on a state that it did not run because a requisite failed. Before 3008 it is the
# only sign.
NOT_RUN = "One or more requisite failed: "
# What the comment of a failed state has before the names of the minions.
ON_MINIONS = "failed on minions: "
# A warning names its place, and the line of code follows indented.
PYTHON_WARNING = re.compile(r"^\S+:\d+: \w*Warning: .*\n?(?:[ \t]+\S.*\n?)?", re.MULTILINE)
TRACEBACK = "Traceback (most recent call last)"
# The keys of the states that add and promote a member begin so.
ETCD_STATE = "metalk8s_expand_etcd_|-"


@dataclass(frozen=True)
class State:
    """One state of the orchestration; ``elapsed`` is in seconds.

    ``failures`` are the reasons of a state that failed, or the failures on minions that a state
    allows. ``failed_minions`` did not return, or returned a failure, even if the state allows that.
    """

    name: str
    ok: bool
    elapsed: float
    comment: str
    job: str | None
    ran: bool = True
    failures: tuple[str, ...] = ()
    failed_minions: tuple[str, ...] = ()


def parse_state_event(data: object) -> str:
    """Return the name of the state that has sent this event, with its control characters visible.

    It is empty for other data.
    """
    name = data.get("name") if isinstance(data, Mapping) else None
    return sanitize(name) if isinstance(name, str) else ""


def parse_states(answer: object) -> tuple[State, ...]:
    """Return the states of an orchestration's return in the order they ran; () without any."""
    results = sorted(_results(_payload(answer)), key=lambda item: _number(item[1], "__run_num__"))
    return tuple(_state(key, value) for key, value in results)


def find_problems(answer: object) -> list[str]:
    """Return the failed states of this return, or its text if it contains no states."""
    payload = _payload(answer)
    all_states = parse_states(answer)
    if not all_states:
        return [f"the orchestration returned no states: {summarize_return(_joined(payload))}"]
    failed = []
    for state in all_states:
        if not state.ok and state.ran:
            why = "; ".join(truncate_failures(state.failures)) or summarize_return(state.comment)
            job = f" (job {state.job})" if state.job else ""
            failed.append(f"state {state.name!r}: {why}{job}")
    retcode = answer.get("retcode") if isinstance(answer, Mapping) else None
    if not failed and retcode:
        return [f"the orchestration ended with the return code {retcode}"]
    return failed


def find_replaced_members(answer: object) -> list[str]:
    """Return what the deployment did with an etcd member that had lost its data, in sentences."""
    sentences = []
    for _, value in _results(_payload(answer)):
        changes = value.get("changes")
        returned = changes.get("ret") if isinstance(changes, Mapping) else None
        for minion, payload in returned.items() if isinstance(returned, Mapping) else ():
            for key, inner in _results(payload):
                made = inner.get("changes")
                if key.startswith(ETCD_STATE) and isinstance(made, Mapping) and made.get("removed"):
                    removed = (
                        f"removed the etcd {summarize_return(made['removed'])}, and added a new one"
                    )
                    sentences.append(f"{sanitize(minion)}: the deployment {removed}")
    return sentences


def _payload(answer: object) -> object:
    """Return the value of the only minion of an orchestration, the master itself."""
    data = answer.get("data", answer) if isinstance(answer, Mapping) else answer
    if isinstance(data, Mapping) and len(data) == 1:
        return next(iter(data.values()))
    return data


def _results(payload: object) -> Iterator[tuple[str, Object]]:
    if isinstance(payload, Mapping):
        for key, value in payload.items():
            if isinstance(value, Mapping) and "result" in value:
                yield str(key), value


def _state(key: str, value: Object) -> State:
    parts = key.split("_|-")
    changes = value.get("changes")
    returned: Object = changes if isinstance(changes, Mapping) else {}
    answer = returned.get("return")
    nested = _runner_failures(answer)
    ok = value["result"] is not False and not nested
    comment = str(value.get("comment", ""))
    minions = _minion_returns(returned, comment)
    if ok:
        # What a function or a runner returned is its output, unless Salt replaced it with False.
        if parts[0] == "salt" and "out" not in returned:
            minions = {minion: payload for minion, payload in minions.items() if payload is False}
    elif not nested and isinstance(answer, str) and answer.strip():
        # A runner that failed returns the text of its exception.
        nested = [summarize_return(answer)]
    return State(
        name=sanitize(value.get("__id__") or (parts[1] if len(parts) > 1 else key)),
        ok=ok,
        elapsed=_number(value, "duration") / 1000,
        comment=comment,
        job=sanitize(value["__jid__"]) if value.get("__jid__") else None,
        ran=not _is_requisite_failure(value),
        failures=(*nested, *find_minion_failures(minions)),
        failed_minions=tuple(
            sanitize(minion)
            for minion, payload in minions.items()
            if list(find_minion_failures({minion: payload}))
        ),
    )


def _minion_returns(changes: Object, comment: str) -> Object:
    """Return what the minions returned, by minion.

    Salt's own states have it in ``ret``. MetalK8s's state for functions over SSH has the minions
    among its changes, and names those that failed in its comment.
    """
    if "ret" in changes:
        returned = changes["ret"]
        return returned if isinstance(returned, Mapping) else {}
    named = re.split(r"[,\s]+", comment.partition(ON_MINIONS)[2])
    return {minion: changes[minion] for minion in named if minion in changes}


def _runner_failures(returned: object) -> list[str]:
    """Return the failures in a runner's return value, regardless of Salt's result."""
    if isinstance(returned, str) and returned.lstrip().startswith(INVALID):
        return [summarize_return(returned.partition("\n\nUsage:")[0])]
    if not isinstance(returned, Mapping):
        return []
    if isinstance(returned.get("data"), Mapping):
        # An empty orchestration inside another is not a failure.
        return find_problems(returned) if returned.get("retcode") or _payload(returned) else []
    if returned.get("retcode") or returned.get("result") is False:
        said = (returned[key] for key in ("error", "errors", "comment") if returned.get(key))
        return [f"the runner returned a failure: {summarize_return(_joined(next(said, returned)))}"]
    return []


def find_minion_failures(returned: Object) -> Iterator[str]:
    """Yield the failures in the minions' returns.

    Use them only for a failed state: a minion may fail by design.
    """
    for name, payload in returned.items():
        minion = sanitize(name)
        if payload is False or payload is None:
            yield f"on {minion}: {NO_RESPONSE}"
        elif isinstance(payload, (list, str)) and payload:
            yield f"on {minion}: {summarize_return(_joined(payload))}"
        elif isinstance(payload, Mapping) and payload.get("retcode"):
            # salt-ssh returns the outputs of a command that failed.
            output = payload.get("stderr") or payload.get("stdout")
            if output:
                yield f"on {minion}: {summarize_return(output)}"
        for key, inner in _results(payload):
            # A state that failed only because a requisite failed does not explain the failure.
            if inner["result"] is False and not _is_requisite_failure(inner):
                state = sanitize(inner.get("__id__") or key)
                yield f"on {minion}, state {state!r}: {summarize_return(inner.get('comment', ''))}"


def _joined(value: object) -> object:
    if value and isinstance(value, (list, tuple)):
        return "; ".join(summarize_return(item) for item in value)
    return value


def _is_requisite_failure(inner: Object) -> bool:
    if inner["result"] is not False:
        return False
    return inner.get("__state_ran__", True) is False or str(inner.get("comment", "")).startswith(
        NOT_RUN
    )


def _number(state: Object, key: str) -> float:
    """Return a number of a state, or 0. Salt's milliseconds may be text, such as '12.3 ms'."""
    try:
        found = float(next(iter(str(state.get(key)).split()), ""))
    except ValueError:
        return 0.0
    return found if 0 <= found < math.inf else 0.0


def truncate_failures(failures: Sequence[str]) -> list[str]:
    """Return the first failures and the number of further ones: a state may run on every node."""
    more = len(failures) - MAX_FIRST_NAMES
    return [*failures[:MAX_FIRST_NAMES], *([f"and {more} more"] if more > 0 else [])]


def summarize_return(value: object) -> str:
    """Return what a job or a minion has returned on one line, bounded as by ``foreign``.

    A traceback is reduced to its exception, with the whole message. The lines of a file that Salt
    appends are dropped, and so are Python's warnings, which its newer versions print before the
    reason. Newlines may be escapes, as in the answers of ``Minions.ask``.
    """
    text = PYTHON_WARNING.sub("", str(value).replace("\\n", "\n"))
    lines = text.partition("\n---")[0].strip().splitlines()
    tracebacks = [number for number, line in enumerate(lines) if TRACEBACK in line]
    if tracebacks:
        # The lines of the last traceback are indented, and those of its exception follow.
        end = tracebacks[-1] + 1
        while end < len(lines) and lines[end].startswith(" "):
            end += 1
        lines = lines[end:] or lines[-1:]
    return sanitize(" ".join(" ".join(lines).split()))
