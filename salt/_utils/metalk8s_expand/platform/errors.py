"""The library's exceptions. The class of an exception determines the exit code of ``salt-run``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, TypedDict

from metalk8s_expand.platform.messages import (
    RUNNER_PREFIX,
    Command,
    Hint,
    Problem,
    ProblemData,
    Text,
    join_hints,
    serialize_commands,
    to_problem,
)
from metalk8s_expand.platform.remote.redact_logs import redact
from metalk8s_expand.platform.sanitize import (
    MAX_TEXT_LENGTH,
    escape_control_chars,
    sanitize,
    sanitize_json,
)

# The hint for unexpected errors.
INTERNAL_HINT = Hint(
    "this is a bug, so please see 'Report a bug' in docs/recover.md, and send the output of: ",
    Command(f"{RUNNER_PREFIX}report --out=json"),
)
MAX_MESSAGE_LENGTH = 8_000
# The same mistake can occur in a thousand nodes. An error lists this many and counts the rest.
MAX_PROBLEMS = 100


class InvalidFieldData(TypedDict):
    path: str
    value: object
    message: str
    remedy: str


class ErrorData(TypedDict):
    """An error as it appears in JSON output and in reports. docs/reference.md explains the keys."""

    type: str
    code: str
    retcode: int
    retry: bool
    cause: str | None
    message: str
    node: str | None
    hint: str | None
    log: str | None
    commands: list[str]
    job: str | None
    problems: list[InvalidFieldData | str]
    problem_details: list[ProblemData]
    text: str


def _sanitize_message(text: str) -> str:
    return sanitize(text, MAX_MESSAGE_LENGTH)


def _sanitize_hint(text: str) -> str:
    # A command for thousands of nodes must stay whole.
    return escape_control_chars(redact(text))


def _make_safe_to_print(value: object) -> object:
    """Return an invalid input value in a form that an error message may quote.

    A value that contains a secret or is too long becomes a redacted or truncated string.
    """
    if isinstance(value, int):
        value = sanitize_json(value)
    text = value if isinstance(value, str) else repr(value)
    redacted = redact(text)
    # A value from a file can be megabytes long.
    if len(redacted) > MAX_TEXT_LENGTH:
        return redacted[:MAX_TEXT_LENGTH] + "…"
    return value if redacted == text else redacted


@dataclass(frozen=True)
class InvalidField:
    """One invalid value in the pillar or in a command's arguments, and how to fix it.

    Secrets in the fields are redacted when the object is created.
    """

    # The colon-separated pillar path, or the name of the argument.
    path: str
    # The rejected value, or None if it is missing.
    value: object
    # What is wrong, phrased to follow the path: "is not a list".
    message: str
    # How to fix it.
    hint: Text = ""

    def __post_init__(self) -> None:
        # These strings may quote keys and values from a file or an API object.
        object.__setattr__(self, "path", _sanitize_message(str(self.path)))
        object.__setattr__(self, "message", _sanitize_message(self.message))
        object.__setattr__(self, "hint", Hint(self.hint).transform(_sanitize_message))
        object.__setattr__(self, "value", _make_safe_to_print(self.value))

    def __str__(self) -> str:
        return self.text

    @property
    def text(self) -> str:
        return join_hints([f"{self.path}: {self.message} (found {self.value!r})", self.hint]).text

    @property
    def commands(self) -> tuple[Command, ...]:
        return Hint(self.hint).commands

    def as_dict(self) -> InvalidFieldData:
        # An invalid pillar may contain any type, including ones that JSON does not support.
        is_json_scalar = self.value is None or isinstance(self.value, (int, float, str))
        return {
            "path": self.path,
            "value": self.value if is_json_scalar else repr(self.value),
            "message": self.message,
            "remedy": str(self.hint),
        }


def _sanitize_problem(problem: InvalidField | Problem) -> InvalidField | Problem:
    if isinstance(problem, InvalidField):
        return problem
    return to_problem(problem).transform(_sanitize_message)


def _serialize_problem_details(problem: InvalidField | Problem) -> ProblemData:
    if isinstance(problem, InvalidField):
        # Its path, value and hint are already fields in ``problems``, and the hint can be long.
        details = Problem("invalid-field", problem.message).as_dict()
        details["commands"] = serialize_commands(problem)
        return details
    return problem.as_dict()


def _format_prefix(node: str | None) -> str:
    return f"node {node}: " if node else ""


def _format_details(job: str | None, log: Text | None) -> list[Hint]:
    return [Hint(label, value) for label, value in (("job: ", job), ("log: ", log)) if value]


class ExpandError(Exception):
    """The base class of all errors. The message says what was attempted and what went wrong."""

    # The exit code of ``salt-run``.
    retcode: ClassVar[int] = 1
    # Identifies the error for programs, so that they need not match the message. Codes are part of
    # the public interface. Each class has a general one; pass a specific one where it is raised.
    code: ClassVar[str] = "internal-error"
    # Whether the same call may succeed later, without any action by the operator.
    retry: ClassVar[bool] = False

    def __init__(
        self,
        message: Text,
        *,
        code: str | None = None,
        node: str | None = None,
        hint: Text | None = None,
        log: Text | None = None,
        problems: Sequence[InvalidField | Problem] = (),
        job: str | None = None,
        retry: bool | None = None,
        cause: str | None = None,
    ) -> None:
        # The message together with the commands in it.
        self.headline: Final = Hint(message).transform(_sanitize_message)
        self.message: Final = self.headline.text
        super().__init__(self.message)
        self.node: Final = None if node is None else _sanitize_message(str(node))
        self.hint: Final = None if hint is None else Hint(hint).transform(_sanitize_hint)
        self.log: Final = None if log is None else Hint(log)
        self.problems: Final = tuple(_sanitize_problem(problem) for problem in problems)
        self.job: Final = job
        # The reason in machine-readable form, such as why a connection failed.
        self.cause: Final = cause
        # Subclasses override these, which Final forbids. ClassVar also rejects later assignments.
        if code is not None:
            self.code = code  # type: ignore[misc]
        if retry is not None:
            self.retry = retry  # type: ignore[misc]

    def __str__(self) -> str:
        return self._format(self.node, self.job, self.log)

    def _format(self, node: str | None, job: str | None, log: Text | None) -> str:
        lines = [f"{_format_prefix(node)}{self.message}"]
        lines += [f"  - {problem!s}" for problem in self.problems]
        if self.hint:
            lines.append(f"  do next: {self.hint!s}")
        lines += [f"  {detail.text}" for detail in _format_details(job, log)]
        return "\n".join(lines)

    @property
    def summary(self) -> Hint:
        """Return the error's message and the individual problems that it lists, on one line."""
        return join_hints([self.headline, join_hints(self.problems)], ": ")

    @property
    def as_problem(self) -> Problem:
        """Return the whole error as a one-line message, to include in another error or a note."""
        # The label "do next" belongs to the error that contains this one.
        message = join_hints([self.summary, self.hint, *_format_details(self.job, self.log)])
        return Problem(self.code, message, self.node, _format_prefix(self.node))

    def as_dict(
        self, node: str | None = None, job: str | None = None, log: Text | None = None
    ) -> ErrorData:
        """Serialize the error, with the context that a report has.

        ``node`` and ``job`` apply unless the error has its own. ``log`` replaces the error's.
        """
        node, job, log = self.node or node, self.job or job, log or self.log
        return {
            "type": type(self).__name__,
            "code": self.code,
            "retcode": self.retcode,
            "retry": self.retry,
            "cause": self.cause,
            "message": self.message,
            "node": node,
            "hint": None if self.hint is None else str(self.hint),
            "log": None if log is None else str(log),
            "commands": serialize_commands(self.headline, self.hint, log),
            "job": job,
            "problems": [
                problem.as_dict() if isinstance(problem, InvalidField) else str(problem)
                for problem in self.problems
            ],
            "problem_details": [_serialize_problem_details(problem) for problem in self.problems],
            "text": self._format(node, job, log),
        }


class SettingsError(ExpandError):
    """The declaration or an argument is invalid. Nothing was changed."""

    retcode = 2
    code = "invalid-input"

    def __init__(
        self, message: Text, *, problems: Sequence[InvalidField | Problem] = (), **kwargs: Any
    ) -> None:
        listed = list(problems[:MAX_PROBLEMS])
        if len(problems) > MAX_PROBLEMS:
            listed.append(to_problem(f"and {len(problems) - MAX_PROBLEMS} more problems"))
        super().__init__(message, problems=listed, **kwargs)


class PreflightError(ExpandError):
    """A host does not meet the requirements; nothing was changed on it."""

    retcode = 3
    code = "preflight-failed"


class UnreachableError(ExpandError):
    """A host, etcd or the API server did not respond, or rejected the credentials."""

    retcode = 4
    code = "unreachable"
    retry = True


class ConflictError(ExpandError):
    """Another client changed the object, or the object contradicts the declaration."""

    retcode = 5
    code = "conflict"
    retry = True


class QuorumError(ExpandError):
    """The change would put etcd's quorum at risk."""

    retcode = 6
    code = "quorum-at-risk"
    retry = True


class DeadlineError(ExpandError):
    """A wait timed out. The message says what it was still waiting for."""

    retcode = 7
    code = "timeout"
    retry = True


class DeployError(ExpandError):
    """The deployment of a node, or its verification, failed."""

    retcode = 8
    code = "deployment-failed"


class LockedError(ExpandError):
    """Another run holds the lock."""

    retcode = 9
    code = "locked"
    retry = True


class StoppedError(ExpandError):
    """The run was stopped between two steps, or the operator did not confirm the plan."""

    retcode = 10
    code = "stopped"


def raise_if_error(error: ExpandError | None) -> None:
    """Raise the error that a check returned, unless it is None."""
    if error is not None:
        raise error
