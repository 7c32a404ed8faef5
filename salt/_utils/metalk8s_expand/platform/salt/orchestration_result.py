"""Parse the return of ``state.orchestrate``: the result, duration and failures of each state.

A state's result alone is not reliable. Salt reports success for a runner that returns its failure
as a value, as older MetalK8s runners do, and for a runner that was called with invalid arguments.
The return values are therefore inspected too.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from signal import SIGTERM
from typing import Any, TypedDict, cast

from metalk8s_expand.platform.console.formatting import MAX_FIRST_NAMES
from metalk8s_expand.platform.messages import (
    Hint,
    Notice,
    Text,
    join_hints,
    label_with_node,
    load_hint,
    to_notice,
)
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.remote.redact_logs import redact
from metalk8s_expand.platform.salt.command_lines import hide_arguments, hide_quoted_commands
from metalk8s_expand.platform.salt.no_op_states import UNCHANGED_STATE
from metalk8s_expand.platform.sanitize import sanitize

# If a runner raises TypeError, Salt returns this text and gives no other sign of failure.
INVALID_ARGUMENTS = "Passed invalid arguments"
NO_RESPONSE = "it did not return (the host or its minion stopped responding), or returned False"
# Salt's comment on a state that it skipped because a requisite failed. Before Salt 3008, nothing
# else indicates this.
REQUISITE_FAILED = "One or more requisite failed: "
# Precedes the names of the minions in the comment of a failed state.
FAILED_MINIONS_MARKER = "failed on minions: "
# A warning starts with its file and line number, and is followed by the indented source line.
PYTHON_WARNING = re.compile(r"^\S+:\d+: \w*Warning: .*\n?(?:[ \t]+\S.*\n?)?", re.MULTILINE)
# If a program cannot start, Salt quotes its whole environment, which may have secrets.
COMMAND_CONTEXT = re.compile(r" with the context '\{.*?(?:\}'(?=, reason: )|\Z)", re.DOTALL)
# Salt puts an excerpt of the template between two such lines. dnf's separators are longer.
SOURCE_EXCERPT = re.compile(r"\n---(?!-)")
# The lines of dnf and ssh that never explain a failure, and would crowd out those that do.
ROUTINE_LINE = re.compile(
    r"[-=]{10,}$"
    r"|.*B/s \| "
    r"|(\S+ +)?(x86_64|noarch) +\S+ +\S+ +[\d.]+( [kMG])?$"
    r"|(Preparing|Installing|Upgrading|Cleanup|Verifying|Running scriptlet) *:"
    r"|Last metadata expiration check|Running (scope )?as unit|\(try to add "
    r"|Warning: Permanently added|@{10,}$|IT IS POSSIBLE|Someone could be|It is also possible"
    r"|Please contact your|Add correct host key|remove with:$|ssh-keygen -f "
)
TRACEBACK = "Traceback (most recent call last)"
# Bounds the work that a minion can cause with the commands of one error.
MAX_COMMANDS = 20
# The key prefix of the states that add and promote an etcd member.
ETCD_STATE_PREFIX = "metalk8s_expand_etcd_|-"

# Salt's result for one state. Minions produce it, so the types of its values are not trusted.
_RawState = TypedDict(
    "_RawState",
    {
        "result": object,
        "comment": object,
        "changes": object,
        "duration": object,
        # The error of one of this project's states, as ``ErrorData``.
        "error": object,
        "__id__": object,
        "__jid__": object,
        "__run_num__": object,
        "__state_ran__": object,
    },
    total=False,
)


@dataclass(frozen=True)
class StateOutcome:
    name: str
    ok: bool
    # In seconds.
    elapsed: float
    comment: str
    # The ID of the job that the state started, if any.
    job: str | None
    # False if the state was skipped because a requisite failed.
    ran: bool = True
    # Why the state failed. A successful state lists the minion failures that it tolerated.
    failures: tuple[Notice, ...] = ()
    # The minions that failed or did not return, even if the state tolerates that.
    failed_minions: tuple[str, ...] = ()
    # The comment as one line that is safe to print.
    reason: Text = ""


@dataclass(frozen=True)
class Failure:
    """The innermost failed state of an orchestration, with the fields that identify its cause."""

    # The state's module and its ``name`` argument, such as "service" and "kubelet".
    module: str
    subject: str
    # Everything that the state reported about the failure.
    text: str
    # None if the state ran on the master.
    minion: str | None = None
    # Only this project's states have one.
    hint: Hint | None = None
    # Whether the minion returned nothing, or False.
    is_silent: bool = False


def parse_state_event(data: object) -> str:
    """Return the sanitized name in the event that Salt fires when a state starts, or ""."""
    name = data.get("name") if isinstance(data, Mapping) else None
    return sanitize(name) if isinstance(name, str) else ""


def parse_states(
    job_return: object, is_node: Callable[[str], bool] = lambda minion: True
) -> tuple[StateOutcome, ...]:
    """Return the orchestration's own states in the order in which they ran.

    A successful state only lists the failures of minions that are nodes. A job for all minions also
    reaches prepared hosts, which lack the pillar for it.
    """
    raw_states = _sort_states(_unwrap(job_return))
    states = (_parse_state(key, raw_state, is_node) for key, raw_state in raw_states)
    return tuple(state for state in states if state.name != UNCHANGED_STATE)


def restore_ssh_output(job_return: object, read_job: Callable[[str], object]) -> None:
    """Put the output of salt-ssh into the states that have dropped it.

    If salt-ssh fails before it applies any state, ``salt.state`` reports the same as for a minion
    that is down: https://github.com/saltstack/salt/issues/68326. Its own job has the output.
    """
    for _, raw_state in _iterate_states(_unwrap(job_return)):
        returns = as_mapping(raw_state.get("changes")).get("ret")
        job = raw_state.get("__jid__")
        if job and isinstance(returns, dict) and list(returns.values()) == [False]:
            output = read_job(str(job))
            if _summarize_failed_command(output):
                returns.update(dict.fromkeys(returns, output))


def find_problems(job_return: object) -> list[Notice]:
    """Return one message for each failure in the result of an orchestration, or ``[]`` on success.

    States that were skipped because a requisite failed are left out. A result without any states,
    such as a rendering error, is a failure, and so is a nonzero return code.
    """
    states = parse_states(job_return)
    if not states:
        summary = summarize_return(_join_if_list(_unwrap(job_return)))
        return [to_notice(f"the orchestration returned no states: {summary}")]
    problems = []
    for state in states:
        if not state.ok and state.ran:
            reason = join_hints(truncate_failures(state.failures)) or state.reason
            job = f" (job {state.job})" if state.job else ""
            problems.append(to_notice(Hint(f"state {state.name!r}: ", reason, f"{job}")))
    retcode = as_mapping(job_return).get("retcode")
    if not problems and retcode:
        return [to_notice(f"the orchestration ended with the return code {retcode}")]
    return problems


def find_first_failure(job_return: object) -> Failure | None:
    """Return the failure behind the first message of ``find_problems``, if a state failed."""
    for key, raw_state in _sort_states(_unwrap(job_return)):
        state = _parse_state(key, raw_state)
        if state.ok or not state.ran:
            continue
        changes = as_mapping(raw_state.get("changes"))
        if nested := find_first_failure(changes.get("return")):
            return nested
        returns = _get_minion_returns(changes, state.comment)
        for minion, minion_return in returns.items():
            for minion_key, minion_state in _list_failed_states(minion_return):
                text = str(_summarize_comment(minion_state))
                return _build_failure(minion_key, minion_state, text, sanitize(minion))
        text = str(state.failures[0] if state.failures else state.reason)
        first = next(iter(state.failed_minions), None)
        is_silent = first in returns and not returns[str(first)]
        return replace(_build_failure(key, raw_state, text, first), is_silent=is_silent)
    return None


def format_inline_hint(hint: Text) -> str:
    """Return a state's hint in the form in which it follows the state's error in a message."""
    return f"; {hint!s}"


def find_replaced_members(job_return: object) -> list[Notice]:
    """Return a note for each etcd member that the states replaced because it had lost its data."""
    notes: list[Notice] = []
    for _, raw_state in _iterate_states(_unwrap(job_return)):
        changes = as_mapping(raw_state.get("changes"))
        for minion, minion_return in as_mapping(changes.get("ret")).items():
            for key, minion_state in _iterate_states(minion_return):
                removed = as_mapping(minion_state.get("changes")).get("removed")
                if key.startswith(ETCD_STATE_PREFIX) and removed:
                    message = (
                        f"the deployment removed the etcd {summarize_return(removed)}, and added"
                        " a new one"
                    )
                    notes.append(label_with_node("etcd-member-replaced", sanitize(minion), message))
    return notes


def find_minion_failures(returns: Mapping[str, Any]) -> Iterator[Notice]:
    """Yield a line such as ``on w-1, state 'x': REASON`` for each failure in a job's results.

    ``returns`` maps minion names to their results. The orchestration state that started the job may
    tolerate failing minions, so these lines are errors only if that state failed too.
    """
    for name, minion_return in returns.items():
        minion = sanitize(name)
        if minion_return is False or minion_return is None:
            yield to_notice(f"on {minion}: {NO_RESPONSE}")
        elif isinstance(minion_return, (list, str)) and minion_return:
            yield to_notice(f"on {minion}: {summarize_return(_join_if_list(minion_return))}")
        elif output := _summarize_failed_command(minion_return):
            yield to_notice(f"on {minion}: {output}")
        for key, raw_state in _list_failed_states(minion_return):
            state = sanitize(raw_state.get("__id__") or key)
            yield to_notice(Hint(f"on {minion}, state {state!r}: ", _summarize_comment(raw_state)))


def was_cut_short(state_return: object) -> bool:
    """Return whether a job has not returned, or has only failed as a shutdown makes it fail."""
    failed = [each for _, each in _list_failed_states(state_return)]
    codes = {as_mapping(each.get("changes")).get("retcode") for each in failed}
    return state_return is None or (bool(codes) and codes <= {-SIGTERM, 128 + SIGTERM})


def truncate_failures(failures: Sequence[Notice]) -> list[Notice]:
    """A state may fail on every node of a large cluster, with one message for each."""
    truncated = list(failures[:MAX_FIRST_NAMES])
    if len(failures) > MAX_FIRST_NAMES:
        truncated.append(to_notice(f"and {len(failures) - MAX_FIRST_NAMES} more"))
    return truncated


def summarize_return(value: object) -> str:
    """Reduce the result of a Salt job, often a long error text, to one line that is safe to print.

    A traceback is reduced to its exception and message. The source excerpt that Salt appends is
    dropped, as are the warnings that newer Python versions print first. Newlines may already be
    escaped, as they are in the results of ``Minions.run_job``.
    """
    text = PYTHON_WARNING.sub("", str(value).replace("\\n", "\n"))
    # The rules need the lines, and the markers of a key, before any are dropped or joined.
    text = redact(hide_quoted_commands(COMMAND_CONTEXT.sub("", text)))
    lines = SOURCE_EXCERPT.split(text, maxsplit=1)[0].strip().splitlines()
    lines = [line for line in lines if not ROUTINE_LINE.match(line.strip())]
    traceback_starts = [index for index, line in enumerate(lines) if TRACEBACK in line]
    if traceback_starts:
        # Skip the indented frames of the last traceback. The exception follows them.
        end = traceback_starts[-1] + 1
        while end < len(lines) and lines[end].startswith(" "):
            end += 1
        lines = lines[end:] or lines[-1:]
    words = " ".join(lines).split()
    return sanitize(" ".join(words))


def _unwrap(job_return: object) -> object:
    """Strip the wrapper ``{"data": {MASTER_ID: ...}}`` from the states or Salt's errors."""
    data = job_return.get("data", job_return) if isinstance(job_return, Mapping) else job_return
    if isinstance(data, Mapping) and len(data) == 1:
        return next(iter(data.values()))
    return data


def _iterate_states(state_return: object) -> Iterator[tuple[str, _RawState]]:
    for key, value in as_mapping(state_return).items():
        if isinstance(value, Mapping) and "result" in value:
            is_failed = value["result"] is False
            name, state = hide_arguments(str(key), value) if is_failed else (str(key), value)
            yield name, cast(_RawState, state)


def _sort_states(state_return: object) -> list[tuple[str, _RawState]]:
    states = _iterate_states(state_return)
    return sorted(states, key=lambda pair: _parse_number(pair[1].get("__run_num__")))


def _list_failed_states(state_return: object) -> Iterator[tuple[str, _RawState]]:
    """A state that was skipped because of a requisite does not explain the failure."""
    for key, raw_state in _sort_states(state_return):
        if raw_state["result"] is False and not _is_requisite_failure(raw_state):
            yield key, raw_state


def _summarize_comment(raw_state: _RawState) -> Text:
    error = as_mapping(raw_state.get("error"))
    if not error:
        comment = summarize_return(raw_state.get("comment", ""))
        output = _summarize_failed_command(raw_state.get("changes"))
        return f"{comment}: {output}" if output else comment
    text = str(error.get("message"))
    if error.get("problems"):
        text += f": {_join_if_list(error['problems'])}"
    text = summarize_return(text)
    if error.get("hint"):
        text += format_inline_hint(sanitize(error["hint"]))
    if error.get("log"):
        text += f"; log: {sanitize(error['log'])}"
    return load_hint(text, _list_commands(error))


def _summarize_failed_command(result: object) -> str:
    """Return the output in a result of salt-ssh or of a ``cmd`` state, or "" unless it failed."""
    fields = as_mapping(result)
    if not fields.get("retcode") or fields.keys().isdisjoint(("stderr", "stdout")):
        return ""
    streams = [summarize_return(fields.get(key) or "") for key in ("stderr", "stdout")]
    return "; ".join([*filter(None, streams), f"exit code {sanitize(fields['retcode'])}"])


def _list_commands(error: Mapping[str, object]) -> list[str]:
    """Return the commands that a state's error suggests. A minion can return any type."""
    commands = error.get("commands")
    if not isinstance(commands, list):
        return []
    return [sanitize(command) for command in commands[:MAX_COMMANDS]]


def _build_failure(key: str, raw_state: _RawState, text: str, minion: str | None) -> Failure:
    # The key has the form MODULE_|-ID_|-NAME_|-FUNCTION.
    key_parts = key.split("_|-")
    error = as_mapping(raw_state.get("error"))
    subject = sanitize(key_parts[2]) if len(key_parts) > 2 else ""
    hint = load_hint(sanitize(error["hint"]), _list_commands(error)) if error.get("hint") else None
    return Failure(sanitize(key_parts[0]), subject, text, minion, hint)


def _parse_state(
    key: str, raw_state: _RawState, is_node: Callable[[str], bool] = lambda minion: True
) -> StateOutcome:
    """A state has also failed if the runner that it called has returned a failure."""
    # The key has the form MODULE_|-ID_|-NAME_|-FUNCTION.
    key_parts = key.split("_|-")
    default_name = key_parts[1] if len(key_parts) > 1 else key
    changes = as_mapping(raw_state.get("changes"))
    comment = str(raw_state.get("comment", ""))
    runner_return = changes.get("return")
    runner_failures = _find_runner_failures(runner_return)
    minion_returns = _get_minion_returns(changes, comment)

    ok = raw_state["result"] is not False and not runner_failures
    if ok:
        # The return value of an execution function is arbitrary output, and must not be parsed for
        # failures. Only False counts, which Salt substitutes for a minion that failed.
        if key_parts[0] == "salt" and "out" not in changes:
            minion_returns = {
                minion: value for minion, value in minion_returns.items() if value is False
            }
    elif not runner_failures and isinstance(runner_return, str) and runner_return.strip():
        # A failed runner returns the text of its exception.
        runner_failures = [to_notice(summarize_return(runner_return))]

    failed_returns = {
        minion: value
        for minion, value in minion_returns.items()
        if any(find_minion_failures({minion: value})) and (not ok or is_node(minion))
    }
    return StateOutcome(
        name=sanitize(raw_state.get("__id__") or default_name),
        ok=ok,
        elapsed=_parse_number(raw_state.get("duration")) / 1000,
        comment=comment,
        job=sanitize(raw_state["__jid__"]) if raw_state.get("__jid__") else None,
        ran=not _is_requisite_failure(raw_state),
        failures=(*runner_failures, *find_minion_failures(failed_returns)),
        failed_minions=tuple(map(sanitize, failed_returns)),
        reason="" if ok else _summarize_comment(raw_state),
    )


def _get_minion_returns(changes: Mapping[str, object], comment: str) -> Mapping[str, object]:
    """Extract what each minion returned from the ``changes`` of an orchestration state.

    Salt's own states put the results under ``ret``. MetalK8s's state for running functions over SSH
    puts them directly in ``changes``; for that state, only the minions that ``comment`` names as
    failed are returned.
    """
    if "ret" in changes:
        return as_mapping(changes["ret"])
    failed_minions = re.split(r"[,\s]+", comment.partition(FAILED_MINIONS_MARKER)[2])
    return {minion: changes[minion] for minion in failed_minions if minion in changes}


def _find_runner_failures(value: object) -> list[Notice]:
    """Return the failures in a runner's return value, regardless of the state's result."""
    if isinstance(value, str) and value.lstrip().startswith(INVALID_ARGUMENTS):
        return [to_notice(summarize_return(value.partition("\n\nUsage:")[0]))]
    if not isinstance(value, Mapping):
        return []
    if isinstance(value.get("data"), Mapping):
        # A nested orchestration. An empty one is not a failure.
        return find_problems(value) if value.get("retcode") or _unwrap(value) else []
    if value.get("retcode") or value.get("result") is False:
        reason = value.get("error") or value.get("errors") or value.get("comment") or value
        return [
            to_notice(f"the runner returned a failure: {summarize_return(_join_if_list(reason))}")
        ]
    return []


def _is_requisite_failure(raw_state: _RawState) -> bool:
    return raw_state["result"] is False and (
        raw_state.get("__state_ran__") is False
        or str(raw_state.get("comment", "")).startswith(REQUISITE_FAILED)
    )


def _parse_number(value: object) -> float:
    """Parse a non-negative number, or return 0. Salt may format a duration as "12.3 ms"."""
    try:
        number = float(str(value).split()[0])
    except (IndexError, ValueError):
        return 0.0
    return number if 0 <= number < math.inf else 0.0


def _join_if_list(value: object) -> object:
    if value and isinstance(value, (list, tuple)):
        return "; ".join(summarize_return(element) for element in value)
    return value
