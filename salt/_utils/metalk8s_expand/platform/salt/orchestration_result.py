"""Parse the return of ``state.orchestrate``: the result, duration and failures of each state.

A state's result alone is not reliable. Salt reports success for a runner that returns its failure
as a value, as older MetalK8s runners do, and for a runner that was called with invalid arguments.
The return values are therefore inspected too. Minions produce them, so no type is trusted.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from signal import SIGTERM
from typing import Any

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
# Before Salt 3008, only this comment shows that a state was skipped.
REQUISITE_FAILED = "One or more requisite failed: "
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


@dataclass(frozen=True)
class StateOutcome:
    name: str
    ok: bool
    # In seconds.
    elapsed: float
    # The ID of the job that the state started, if any.
    job: str | None
    # False if the state was skipped because a requisite failed.
    ran: bool
    # Why the state failed. A successful state lists the minion failures that it tolerated.
    failures: tuple[Notice, ...]
    # The minions that failed or did not return, even if the state tolerates that.
    failed_minions: tuple[str, ...]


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


class _State:
    """One entry in the return of an orchestration, or of a minion."""

    def __init__(self, key: str, fields: Mapping[str, Any]) -> None:
        self.has_failed = fields["result"] is False
        if self.has_failed:
            key, fields = hide_arguments(key, fields)
        # The key has the form MODULE_|-ID_|-NAME_|-FUNCTION.
        self.module, state_id, self.subject, *_ = [*key.split("_|-"), "", ""]
        self._id = fields.get("__id__") or state_id or key
        self.job = sanitize(fields["__jid__"]) if fields.get("__jid__") else None
        self.position = _parse_number(fields.get("__run_num__"))
        self.elapsed = _parse_number(fields.get("duration")) / 1000
        self.comment = str(fields.get("comment", ""))
        self.changes = as_mapping(fields.get("changes"))
        # Only this project's states have one, as ``ErrorData``.
        self.error = as_mapping(fields.get("error"))
        self.was_skipped = self.has_failed and (
            fields.get("__state_ran__") is False or self.comment.startswith(REQUISITE_FAILED)
        )

    @property
    def name(self) -> str:
        return sanitize(self._id)

    @property
    def minion_returns(self) -> Mapping[str, object]:
        if "ret" in self.changes:
            return as_mapping(self.changes["ret"])
        # MetalK8s's state for functions over SSH has them among its other changes.
        failed = re.split(r"[,\s]+", self.comment.partition("failed on minions: ")[2])
        return {minion: self.changes[minion] for minion in failed if minion in self.changes}

    def judge(self, is_node: Callable[[str], bool] = lambda minion: True) -> StateOutcome:
        """A state has also failed if the runner that it called has returned a failure."""
        returned = self.changes.get("return")
        failures = _find_runner_failures(returned)
        ok = not self.has_failed and not failures
        if not ok and not failures and isinstance(returned, str) and returned.strip():
            # A failed runner returns the text of its exception.
            failures = [to_notice(summarize_return(returned))]
        # The return of an execution function that succeeded is arbitrary output. Only False counts,
        # which Salt substitutes for a minion that failed.
        is_output = ok and self.module == "salt" and "out" not in self.changes
        minions = []
        for minion, value in self.minion_returns.items():
            if (is_output and value is not False) or (ok and not is_node(minion)):
                continue
            if found := list(find_minion_failures({minion: value})):
                failures += found
                minions.append(sanitize(minion))
        ran = not self.was_skipped
        return StateOutcome(self.name, ok, self.elapsed, self.job, ran, (*failures,), (*minions,))

    def explain(self) -> Text:
        """Return the state's own reason for its failure, as one line that is safe to print."""
        if not self.error:
            comment = summarize_return(self.comment)
            output = _summarize_failed_command(self.changes)
            return f"{comment}: {output}" if output else comment
        text = str(self.error.get("message"))
        if self.error.get("problems"):
            text += f": {_join_if_list(self.error['problems'])}"
        text = summarize_return(text)
        if self.error.get("hint"):
            text += format_inline_hint(sanitize(self.error["hint"]))
        if self.error.get("log"):
            text += f"; log: {sanitize(self.error['log'])}"
        return self._mark_commands(text)

    def build_failure(self, reason: object, minion: str | None, is_silent: bool = False) -> Failure:
        hint = self._mark_commands(sanitize(self.error["hint"])) if self.error.get("hint") else None
        module, subject = sanitize(self.module), sanitize(self.subject)
        return Failure(module, subject, str(reason), minion, hint, is_silent)

    def _mark_commands(self, text: str) -> Hint:
        commands = self.error.get("commands")
        commands = commands[:MAX_COMMANDS] if isinstance(commands, list) else []
        return load_hint(text, [sanitize(command) for command in commands])


def parse_states(
    job_return: object, is_node: Callable[[str], bool] = lambda minion: True
) -> tuple[StateOutcome, ...]:
    """Return the orchestration's own states in the order in which they ran.

    A successful state only lists the failures of minions that are nodes. A job for all minions also
    reaches prepared hosts, which lack the pillar for it.
    """
    return tuple(state.judge(is_node) for state in _list_own_states(job_return))


def find_problems(job_return: object) -> list[Notice]:
    """Return one message for each state that ran and failed, or ``[]`` on success.

    A result without states, such as a rendering error, is a failure, and so is a nonzero exit code.
    """
    states = _list_own_states(job_return)
    if not states:
        summary = summarize_return(_join_if_list(_unwrap(job_return)))
        return [to_notice(f"the orchestration returned no states: {summary}")]
    problems = []
    for state, outcome in _select_failed(states):
        reason = join_hints(truncate_failures(outcome.failures)) or state.explain()
        job = f" (job {state.job})" if state.job else ""
        problems.append(to_notice(Hint(f"state {state.name!r}: ", reason, job)))
    if not problems and (retcode := as_mapping(job_return).get("retcode")):
        return [to_notice(f"the orchestration ended with the return code {retcode}")]
    return problems


def find_first_failure(job_return: object) -> Failure | None:
    """Return the failure behind the first message of ``find_problems``, if a state failed."""
    for state, outcome in _select_failed(_list_own_states(job_return)):
        if nested := find_first_failure(state.changes.get("return")):
            return nested
        returns = state.minion_returns
        for minion, minion_return in returns.items():
            for failed in _list_failed_states(minion_return):
                return failed.build_failure(failed.explain(), sanitize(minion))
        reason = outcome.failures[0] if outcome.failures else state.explain()
        first = next(iter(outcome.failed_minions), None)
        return state.build_failure(reason, first, first in returns and not returns[str(first)])
    return None


def find_minion_failures(returns: Mapping[str, Any]) -> Iterator[Notice]:
    """Yield a line such as ``on w-1, state 'x': REASON`` for each failure in these returns."""
    for name, value in returns.items():
        place = f"on {sanitize(name)}"
        if value is False or value is None:
            yield to_notice(f"{place}: {NO_RESPONSE}")
        elif isinstance(value, (list, str)) and value:
            yield to_notice(f"{place}: {summarize_return(_join_if_list(value))}")
        elif output := _summarize_failed_command(value):
            yield to_notice(f"{place}: {output}")
        for state in _list_failed_states(value):
            yield to_notice(Hint(f"{place}, state {state.name!r}: ", state.explain()))


def find_replaced_members(job_return: object) -> list[Notice]:
    """Return a note for each etcd member that the states replaced because it had lost its data."""
    return [
        label_with_node(
            "etcd-member-replaced",
            sanitize(minion),
            f"the deployment removed the etcd {summarize_return(removed)}, and added a new one",
        )
        for state in _list_own_states(job_return)
        for minion, minion_return in state.minion_returns.items()
        for each in _list_states(minion_return)
        if each.module == "metalk8s_expand_etcd" and (removed := each.changes.get("removed"))
    ]


def restore_ssh_output(job_return: object, read_job: Callable[[str], object]) -> None:
    """Put the output of salt-ssh into the states that have dropped it.

    If salt-ssh fails before it applies any state, ``salt.state`` reports the same as for a minion
    that is down: https://github.com/saltstack/salt/issues/68326. Its own job has the output.
    """
    for state in _list_own_states(job_return):
        returns = state.changes.get("ret")
        if state.job and isinstance(returns, dict) and list(returns.values()) == [False]:
            output = read_job(state.job)
            if _summarize_failed_command(output):
                returns.update(dict.fromkeys(returns, output))


def was_cut_short(state_return: object) -> bool:
    """Return whether a job has not returned, or has only failed as a shutdown makes it fail."""
    codes = {state.changes.get("retcode") for state in _list_failed_states(state_return)}
    return state_return is None or (bool(codes) and codes <= {-SIGTERM, 128 + SIGTERM})


def truncate_failures(failures: Sequence[Notice]) -> list[Notice]:
    """A state may fail on every node of a large cluster, with one message for each."""
    if len(failures) <= MAX_FIRST_NAMES:
        return list(failures)
    return [*failures[:MAX_FIRST_NAMES], to_notice(f"and {len(failures) - MAX_FIRST_NAMES} more")]


def format_inline_hint(hint: Text) -> str:
    """Return a state's hint in the form in which it follows the state's error in a message."""
    return f"; {hint!s}"


def summarize_return(value: object) -> str:
    """Reduce the result of a Salt job, often a long error text, to one line that is safe to print.

    Newlines may already be escaped, as they are in the results of ``Minions.run_job``.
    """
    text = PYTHON_WARNING.sub("", str(value).replace("\\n", "\n"))
    # The rules need the lines, and the markers of a key, before any are dropped or joined.
    text = redact(hide_quoted_commands(COMMAND_CONTEXT.sub("", text)))
    lines = SOURCE_EXCERPT.split(text, maxsplit=1)[0].strip().splitlines()
    lines = [line for line in lines if not ROUTINE_LINE.match(line.strip())]
    if starts := [index for index, line in enumerate(lines) if TRACEBACK in line]:
        # The exception follows the indented frames of the last traceback.
        after = lines[starts[-1] + 1 :]
        lines = list(dropwhile(lambda line: line.startswith(" "), after)) or lines[-1:]
    return sanitize(" ".join(" ".join(lines).split()))


def _unwrap(job_return: object) -> object:
    """Strip the wrapper ``{"data": {MASTER_ID: ...}}`` from the states or Salt's errors."""
    data = as_mapping(job_return).get("data", job_return)
    return next(iter(data.values())) if isinstance(data, Mapping) and len(data) == 1 else data


def _list_states(state_return: object) -> list[_State]:
    entries = as_mapping(state_return).items()
    states = [_State(str(key), value) for key, value in entries if "result" in as_mapping(value)]
    return sorted(states, key=lambda state: state.position)


def _list_own_states(job_return: object) -> list[_State]:
    return [state for state in _list_states(_unwrap(job_return)) if state.name != UNCHANGED_STATE]


def _list_failed_states(minion_return: object) -> list[_State]:
    """A state that was skipped because of a requisite does not explain the failure."""
    states = _list_states(minion_return)
    return [state for state in states if state.has_failed and not state.was_skipped]


def _select_failed(states: Sequence[_State]) -> Iterator[tuple[_State, StateOutcome]]:
    for state in states:
        if not state.was_skipped and not (outcome := state.judge()).ok:
            yield state, outcome


def _find_runner_failures(value: object) -> list[Notice]:
    if isinstance(value, str) and value.lstrip().startswith(INVALID_ARGUMENTS):
        return [to_notice(summarize_return(value.partition("\n\nUsage:")[0]))]
    fields = as_mapping(value)
    if isinstance(fields.get("data"), Mapping):
        # A nested orchestration. An empty one is not a failure.
        return find_problems(value) if fields.get("retcode") or _unwrap(value) else []
    if fields.get("retcode") or fields.get("result") is False:
        reason = fields.get("error") or fields.get("errors") or fields.get("comment") or value
        summary = summarize_return(_join_if_list(reason))
        return [to_notice(f"the runner returned a failure: {summary}")]
    return []


def _summarize_failed_command(result: object) -> str:
    """Return the output in a result of salt-ssh or of a ``cmd`` state, or "" unless it failed."""
    fields = as_mapping(result)
    if not fields.get("retcode") or fields.keys().isdisjoint(("stderr", "stdout")):
        return ""
    streams = [summarize_return(fields.get(key) or "") for key in ("stderr", "stdout")]
    return "; ".join([*filter(None, streams), f"exit code {sanitize(fields['retcode'])}"])


def _parse_number(value: object) -> float:
    """Parse a non-negative number, or return 0. Salt may format a duration as "12.3 ms"."""
    try:
        number = float(str(value).split()[0])
    except (IndexError, ValueError):
        return 0.0
    return number if 0 <= number < math.inf else 0.0


def _join_if_list(value: object) -> object:
    if value and isinstance(value, (list, tuple)):
        return "; ".join(map(summarize_return, value))
    return value
