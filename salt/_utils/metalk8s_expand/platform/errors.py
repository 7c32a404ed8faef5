"""The library's exceptions. The class of an exception determines the exit code of ``salt-run``.

An error may quote any host, file or API object, so it sanitizes its texts when it is created.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final, TypedDict

from metalk8s_expand.platform.messages import (
    RUNNER_PREFIX,
    Command,
    Hint,
    Notice,
    NoticeData,
    Text,
    join_hints,
    serialize_commands,
    to_notice,
)
from metalk8s_expand.platform.remote.redact_logs import redact
from metalk8s_expand.platform.sanitize import (
    MAX_TEXT_LENGTH,
    escape_control_chars,
    sanitize,
    sanitize_json,
)

INTERNAL_HINT = Hint(
    "this is a bug, so please see 'Report a bug' in docs/recover.md, and send the output of: ",
    Command(f"{RUNNER_PREFIX}report --out=json"),
)
MAX_MESSAGE_LENGTH = 8_000
# The same mistake can occur in a thousand nodes. An error lists this many and counts the rest.
MAX_PROBLEMS = 100

_sanitize = partial(sanitize, max_length=MAX_MESSAGE_LENGTH)


class InvalidFieldData(TypedDict):
    path: str
    value: object
    message: str
    remedy: str


class ErrorData(TypedDict):
    """An error in JSON output and in reports. docs/reference.md explains the keys."""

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
    problem_details: list[NoticeData]
    text: str


@dataclass(frozen=True)
class InvalidField:
    """One invalid value in the pillar or in a command's arguments, and how to fix it."""

    # The colon-separated pillar path, or the name of the argument.
    path: str
    # None if it is missing.
    value: object
    # Phrased to follow the path: "is not a list".
    message: str
    hint: Text = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "path", _sanitize(self.path))
        object.__setattr__(self, "value", _sanitize_value(self.value))
        object.__setattr__(self, "message", _sanitize(self.message))
        object.__setattr__(self, "hint", Hint(self.hint).transform(_sanitize))

    def __str__(self) -> str:
        return self.text

    @property
    def text(self) -> str:
        return join_hints([f"{self.path}: {self.message} (found {self.value!r})", self.hint]).text

    @property
    def commands(self) -> tuple[Command, ...]:
        return Hint(self.hint).commands

    def as_dict(self) -> InvalidFieldData:
        # An invalid pillar may contain types that JSON lacks.
        is_scalar = self.value is None or isinstance(self.value, (int, float, str))
        value = self.value if is_scalar else repr(self.value)
        return InvalidFieldData(
            path=self.path, value=value, message=self.message, remedy=str(self.hint)
        )


def _sanitize_value(value: object) -> object:
    """Keep the value's type, unless it contains a secret or is too long to quote."""
    if isinstance(value, int):
        return sanitize_json(value)
    text = value if isinstance(value, str) else repr(value)
    redacted = redact(text)
    if len(redacted) > MAX_TEXT_LENGTH:
        return redacted[:MAX_TEXT_LENGTH] + "…"
    return value if redacted == text else redacted


def _sanitize_hint(text: str) -> str:
    # It has no limit, because a command for thousands of nodes must stay whole.
    return escape_control_chars(redact(text))


def _serialize_details(problem: InvalidField | Notice) -> NoticeData:
    if isinstance(problem, Notice):
        return problem.as_dict()
    details = Notice("invalid-field", problem.message).as_dict()
    return {**details, "commands": serialize_commands(problem)}


def format_node_prefix(node: str | None) -> str:
    return f"node {node}: " if node else ""


class ExpandError(Exception):
    """The base class of all errors. The message says what was attempted and what went wrong."""

    retcode: ClassVar[int] = 1
    # Part of the public interface. Each class has a general code; pass a specific one.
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
        problems: Sequence[InvalidField | Notice] = (),
        job: str | None = None,
        retry: bool | None = None,
        cause: str | None = None,
    ) -> None:
        # The message together with the commands in it.
        self.headline: Final = Hint(message).transform(_sanitize)
        self.message: Final = self.headline.text
        super().__init__(self.message)
        self.node: Final = None if node is None else _sanitize(node)
        self.hint: Final = None if hint is None else Hint(hint).transform(_sanitize_hint)
        self.log: Final = None if log is None else Hint(log)
        self.problems: Final = tuple(
            each if isinstance(each, InvalidField) else to_notice(each).transform(_sanitize)
            for each in problems
        )
        self.job: Final = job
        self.cause: Final = cause
        # Subclasses override these, which Final forbids. ClassVar also rejects later assignments.
        self.code = code or self.code  # type: ignore[misc]
        self.retry = self.retry if retry is None else retry  # type: ignore[misc]

    def __str__(self) -> str:
        return self.as_dict()["text"]

    @property
    def summary(self) -> Hint:
        """The message and its problems, on one line."""
        return join_hints([self.headline, join_hints(self.problems)], ": ")

    @property
    def as_notice(self) -> Notice:
        """The whole error on one line, to include in another error or a note."""
        job, log = self.job and f"job: {self.job}", self.log and Hint("log: ", self.log)
        message = join_hints([self.summary, self.hint, job, log])
        return Notice(self.code, message, self.node, format_node_prefix(self.node))

    def as_dict(
        self, node: str | None = None, job: str | None = None, log: Text | None = None
    ) -> ErrorData:
        """A report's ``node`` and ``job`` apply unless the error has its own. Its ``log`` wins."""
        node, job, log = self.node or node, self.job or job, log or self.log
        lines = [format_node_prefix(node) + self.message]
        lines += [f"- {problem!s}" for problem in self.problems]
        next_steps = {"do next": self.hint, "job": job, "log": log}
        lines += [f"{label}: {text!s}" for label, text in next_steps.items() if text]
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
                each.as_dict() if isinstance(each, InvalidField) else each.text
                for each in self.problems
            ],
            "problem_details": list(map(_serialize_details, self.problems)),
            "text": "\n  ".join(lines),
        }


class SettingsError(ExpandError):
    """The declaration or an argument is invalid. Nothing was changed."""

    retcode = 2
    code = "invalid-input"

    def __init__(
        self, message: Text, *, problems: Sequence[InvalidField | Notice] = (), **kwargs: Any
    ) -> None:
        if (omitted := len(problems) - MAX_PROBLEMS) > 0:
            problems = [*problems[:MAX_PROBLEMS], to_notice(f"and {omitted} more problems")]
        super().__init__(message, problems=problems, **kwargs)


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
