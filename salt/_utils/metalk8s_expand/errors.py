"""The library's exceptions. The class of an exception determines the exit code."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, TypedDict

from metalk8s_expand.redaction import redact_keys, redact_value
from metalk8s_expand.sanitize import MAX_TEXT_LENGTH, escape_control_chars, sanitize, sanitize_json

# The remedy of an error that no code expects.
INTERNAL_HINT = "read the traceback in the master's log; this is a bug, please report it"
MAX_MESSAGE_LENGTH = 8_000
# One slip can repeat in each of a thousand nodes. An error lists this many and counts the rest.
MAX_PROBLEMS = 100


class InvalidFieldData(TypedDict):
    """A mistake in the declaration, as it appears in JSON output."""

    path: str
    value: object
    message: str
    remedy: str


class ErrorData(TypedDict):
    """An error as it appears in JSON output and in reports."""

    # The name of the exception class.
    type: str
    # Reports of release 0.1.0 do not have this key.
    code: str
    retcode: int
    retry: bool
    cause: str | None
    message: str
    node: str | None
    # What the operator should do next.
    hint: str | None
    # Where to find more detail.
    log: str | None
    # The ID of the Salt job that failed.
    job: str | None
    problems: list[InvalidFieldData | str]
    # All of the above, formatted for a terminal.
    text: str


@dataclass(frozen=True)
class InvalidField:
    """One mistake in a declaration: its path, the value, the message and the remedy."""

    path: str
    value: object
    message: str
    remedy: str = ""

    def __post_init__(self) -> None:
        # A path and a remedy may name a key or a value of a file or of an API object.
        for name in ("path", "message", "remedy"):
            text = sanitize(redact_keys(str(getattr(self, name))), MAX_MESSAGE_LENGTH)
            object.__setattr__(self, name, text)
        value = sanitize_json(self.value) if isinstance(self.value, int) else self.value
        # A value of a file may have megabytes.
        shown = value if isinstance(value, str) else repr(value)
        redacted = redact_value(shown)
        if len(redacted) > MAX_TEXT_LENGTH:
            value = redacted[:MAX_TEXT_LENGTH] + "…"
        elif redacted != shown:
            value = redacted
        object.__setattr__(self, "value", value)

    def __str__(self) -> str:
        remedy = f"; {self.remedy}" if self.remedy else ""
        return f"{self.path}: {self.message} (found {self.value!r}){remedy}"

    def as_dict(self) -> InvalidFieldData:
        # An invalid pillar may contain any type, also those that JSON does not support.
        plain = self.value is None or isinstance(self.value, (int, float, str))
        return {
            "path": self.path,
            "value": self.value if plain else repr(self.value),
            "message": self.message,
            "remedy": self.remedy,
        }


class ExpandError(Exception):
    """The base class of all errors. The message says what was attempted and what went wrong."""

    # The exit code of ``salt-run``.
    retcode: ClassVar[int] = 1
    # Identifies the error for programs, so that they need not match the message. Codes are part of
    # the public interface. Each class has a general one; pass a specific one where it is raised.
    code: str = "internal-error"
    # Whether the same call may succeed later, without any action by the operator.
    retry: bool = False
    # Why a connection failed; see UnreachableError.
    cause: str | None = None

    def __init__(
        self,
        message: str,
        *,
        code: str | None = None,
        node: str | None = None,
        hint: str | None = None,
        log: str | None = None,
        problems: Sequence[InvalidField | str] = (),
        job: str | None = None,
        retry: bool | None = None,
    ) -> None:
        self.message = sanitize(message, MAX_MESSAGE_LENGTH)
        super().__init__(self.message)
        self.node = None if node is None else escape_control_chars(node)
        self.hint = None if hint is None else escape_control_chars(hint)
        self.log = log
        self.problems = tuple(
            sanitize(problem, MAX_MESSAGE_LENGTH) if isinstance(problem, str) else problem
            for problem in problems
        )
        self.job = job
        if code is not None:
            self.code = code
        if retry is not None:
            self.retry = retry

    def __str__(self) -> str:
        lines = [f"{self._prefix}{self.message}"]
        lines += [f"  - {problem}" for problem in self.problems]
        lines += [f"  {pointer}" for pointer in self._pointers()]
        return "\n".join(lines)

    @property
    def summary(self) -> str:
        """Return the message and the problems in one line."""
        problems = "; ".join(str(problem) for problem in self.problems)
        return f"{self.message}: {problems}" if problems else self.message

    @property
    def as_problem(self) -> str:
        """Return the whole error in one line, as a problem of another error."""
        return "; ".join([f"{self._prefix}{self.summary}", *self._pointers()])

    @property
    def _prefix(self) -> str:
        """Return the node that the error is about, as the beginning of a line."""
        return f"node {self.node}: " if self.node else ""

    def _pointers(self) -> list[str]:
        """Return what to do next, the job and the log, as far as they are known."""
        known = (("do next", self.hint), ("job", self.job), ("log", self.log))
        return [f"{title}: {value}" for title, value in known if value]

    def as_dict(self) -> ErrorData:
        return {
            "type": type(self).__name__,
            "code": self.code,
            "retcode": self.retcode,
            "retry": self.retry,
            "cause": self.cause,
            "message": self.message,
            "node": self.node,
            "hint": self.hint,
            "log": self.log,
            "job": self.job,
            "problems": [
                problem.as_dict() if isinstance(problem, InvalidField) else problem
                for problem in self.problems
            ],
            "text": str(self),
        }


class SettingsError(ExpandError):
    """The declaration or an argument is wrong; nothing was changed."""

    retcode = 2
    code = "invalid-input"

    def __init__(
        self,
        message: str,
        *,
        node: str | None = None,
        hint: str | None = None,
        problems: Sequence[InvalidField | str] = (),
        **more: Any,
    ) -> None:
        # These texts quote the operator's input, which may be a secret in the wrong place.
        listed = [
            redact_keys(problem) if isinstance(problem, str) else problem
            for problem in problems[:MAX_PROBLEMS]
        ]
        if len(problems) > MAX_PROBLEMS:
            listed.append(f"and {len(problems) - MAX_PROBLEMS} more problems")
        super().__init__(
            redact_keys(message),
            node=node and sanitize(redact_keys(str(node)), MAX_MESSAGE_LENGTH),
            hint=hint and redact_keys(hint),
            problems=listed,
            **more,
        )


class PreflightError(ExpandError):
    """A host does not meet the requirements; nothing was changed on it."""

    retcode = 3
    code = "preflight-failed"


class UnreachableError(ExpandError):
    """A host, etcd or the API server did not answer, or refused the credentials.

    ``cause`` names the reason for programs.
    """

    retcode = 4
    code = "unreachable"
    retry = True

    def __init__(self, message: str, *, cause: str | None = None, **more: Any) -> None:
        super().__init__(message, **more)
        self.cause = cause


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
    """A wait reached its time limit; the message contains the last reason."""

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
    """The run stopped between two steps on request, or the operator did not confirm its plan."""

    retcode = 10
    code = "stopped"


def raise_if_error(error: ExpandError | None) -> None:
    """Raise what was found against an operation, if there is anything."""
    if error is not None:
        raise error
