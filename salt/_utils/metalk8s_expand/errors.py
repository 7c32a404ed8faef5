"""The errors of the library: exit code, node, safe text, and the command line that helps."""

from __future__ import annotations

import json
import re
import shlex
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from decimal import Decimal
from glob import glob
from typing import Any, ClassVar

from metalk8s_expand.redaction import redact_keys, redact_value

# The remedy of an error that no code expects.
INTERNAL_HINT = "read the traceback in the master's log; this is a bug, please report it"
# Characters of one text of another machine, program or file, and of the whole message of an error.
LONGEST, LONGEST_MESSAGE = 2_000, 8_000
# No size, time or count is larger. Python refuses to print a number of thousands of digits.
LARGEST = 2**63
DEEPEST = 50
# One slip can repeat in each of a thousand nodes. An error lists this many and counts the rest.
MAX_PROBLEMS = 100
# Where the installer lays out the archives of this project.
ARCHIVES = "/etc/salt/metalk8s-expand"
# Salt reads each argument as YAML. It reads these texts as a number, a truth value or nothing.
_OTHER_TYPE = re.compile(
    r"[-+]?[0-9][0-9_]*(:[0-9_]+)*(\.[0-9_]*)?([eE][-+]?[0-9]+)?|[-+]?\.[0-9_]+([eE][-+]?[0-9]+)?"
    r"|[-+]?0[bx][0-9a-fA-F_]+|(?i:true|false|yes|no|on|off|null|none|[-+]?\.inf|\.nan)"
)
# Text that YAML reads as it is, without quotation marks.
_PLAIN = re.compile(r"[A-Za-z0-9_./]([\w./*?,@+=%-]|:(?! |$)| (?!$))*")
# A shell replaces these characters within double quotes.
_EXPANDED = re.compile(r'["$`\\!]')


def visible(value: object) -> str:
    """Return the value's text with control and direction characters as escapes, such as ``\\x1b``.

    Text of a host, of the API, of a job or of a file could otherwise control the operator's
    terminal, or forge a line of a log with a newline.
    """
    text = str(value)
    if text.isprintable():
        return text
    shown = []
    for character in text:
        # The categories of Unicode for control, format, line and paragraph separators.
        hidden = unicodedata.category(character) in ("Cc", "Cf", "Zl", "Zp", "Cs")
        shown.append(character.encode("unicode_escape").decode() if hidden else character)
    return "".join(shown)


def visible_lines(text: str) -> str:
    return "\n".join(map(visible, text.split("\n")))


def foreign(value: object, most: int = LONGEST) -> str:
    """Return a text of another machine, program or file as errors, reports and records keep it.

    Every such text passes here when it enters. Control characters are escapes. Of a text with more
    than ``most`` characters, the beginning and the end remain: a program says there what it did and
    why it failed.
    """
    text = str(value)
    if len(text) > most:
        half = most // 2
        text = f"{text[:half]} [{len(text) - 2 * half} characters left out] {text[-half:]}"
    return visible(text)


def foreign_tree(value: Any, depth: int = DEEPEST) -> Any:
    """Return parsed JSON of another system with each text as ``foreign`` returns it, keys included.

    Numbers that Python does not print, and what is nested more deeply than any answer, become
    texts: the check of the answer's form then names them.
    """
    if isinstance(value, str):
        return foreign(value)
    if isinstance(value, int):
        return value if -LARGEST < value < LARGEST else "a number of too many digits"
    if not isinstance(value, (Mapping, list, tuple)):
        return value
    if not depth:
        return "a value that is nested too deeply"
    if isinstance(value, Mapping):
        return {foreign(key): foreign_tree(item, depth - 1) for key, item in value.items()}
    return [foreign_tree(item, depth - 1) for item in value]


def manual(name: str) -> str:
    """Return where a file of the documentation is on this master, for a remedy.

    ``install`` lays out the documentation with the archive. Other installations have none, so the
    name is that of the project's source. During an upgrade there are two archives; the page of the
    newer one is that of the command that the operator types next.
    """

    def version(path: str) -> list[int]:
        # The directory of an archive is VERSION-DIGEST.
        directory = path[len(ARCHIVES) + 1 :].partition("/")[0]
        return [int(number) for number in re.findall(r"\d+", directory.rpartition("-")[0])]

    return max(glob(f"{ARCHIVES}/*/{name}"), key=version, default=name)


@dataclass(frozen=True)
class Problem:
    """One mistake in a declaration: its path, the value, the message and the remedy."""

    path: str
    value: object
    message: str
    remedy: str = ""

    def __post_init__(self) -> None:
        # A path and a remedy may name a key or a value of a file or of an API object.
        for name in ("path", "message", "remedy"):
            text = foreign(redact_keys(str(getattr(self, name))), LONGEST_MESSAGE)
            object.__setattr__(self, name, text)
        value = foreign_tree(self.value) if isinstance(self.value, int) else self.value
        # A value of a file may have megabytes.
        shown = value if isinstance(value, str) else repr(value)
        redacted = redact_value(shown)
        if len(redacted) > LONGEST:
            value = redacted[:LONGEST] + "…"
        elif redacted != shown:
            value = redacted
        object.__setattr__(self, "value", value)

    def __str__(self) -> str:
        remedy = f"; {self.remedy}" if self.remedy else ""
        return f"{self.path}: {self.message} (found {self.value!r}){remedy}"

    def as_dict(self) -> dict[str, Any]:
        # An invalid pillar may contain any type, also those that JSON does not support.
        plain = self.value is None or isinstance(self.value, (int, float, str))
        return {**asdict(self), "value": self.value if plain else repr(self.value)}


class ExpandError(Exception):
    """Base of all errors: the message states the action and the finding.

    ``retcode`` is the exit code. ``retry`` is True if the same call may succeed later without any
    change by the operator. One error may differ in this from its class.
    """

    retcode: ClassVar[int] = 1
    retry: bool = False
    cause: str | None = None

    def __init__(
        self,
        message: str,
        *,
        node: str | None = None,
        hint: str | None = None,
        log: str | None = None,
        problems: Sequence[Problem | str] = (),
        job: str | None = None,
        retry: bool | None = None,
    ) -> None:
        self.message = foreign(message, LONGEST_MESSAGE)
        super().__init__(self.message)
        self.node = None if node is None else visible(node)
        self.hint = None if hint is None else visible(hint)
        self.log = log
        self.problems = tuple(
            foreign(problem, LONGEST_MESSAGE) if isinstance(problem, str) else problem
            for problem in problems
        )
        self.job = job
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

    def as_dict(self) -> dict[str, Any]:
        """Return the error as JSON-ready mapping with all keys; ``text`` is the full message."""
        return {
            "type": type(self).__name__,
            "retcode": self.retcode,
            "retry": self.retry,
            "cause": self.cause,
            "message": self.message,
            "node": self.node,
            "hint": self.hint,
            "log": self.log,
            "job": self.job,
            "problems": [
                problem.as_dict() if isinstance(problem, Problem) else problem
                for problem in self.problems
            ],
            "text": str(self),
        }


class SettingsError(ExpandError):
    """The declaration or an argument is wrong; nothing was changed."""

    retcode = 2

    def __init__(
        self,
        message: str,
        *,
        node: str | None = None,
        hint: str | None = None,
        problems: Sequence[Problem | str] = (),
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
            node=node and foreign(redact_keys(str(node)), LONGEST_MESSAGE),
            hint=hint and redact_keys(hint),
            problems=listed,
            **more,
        )


class PreflightError(ExpandError):
    """A host does not meet the requirements; nothing was changed on it."""

    retcode = 3


class UnreachableError(ExpandError):
    """A host, etcd or the API server did not answer, or refused the credentials.

    ``cause`` names the reason for programs.
    """

    retcode = 4
    retry = True

    def __init__(self, message: str, *, cause: str | None = None, **more: Any) -> None:
        super().__init__(message, **more)
        self.cause = cause


class ConflictError(ExpandError):
    """Another client changed the object, or the object contradicts the declaration."""

    retcode = 5
    retry = True


class QuorumError(ExpandError):
    """The change would put etcd's quorum at risk."""

    retcode = 6
    retry = True


class DeadlineError(ExpandError):
    """A wait reached its time limit; the message contains the last reason."""

    retcode = 7
    retry = True


class DeployError(ExpandError):
    """The deployment of a node, or its verification, failed."""

    retcode = 8


class LockedError(ExpandError):
    """Another run holds the lock."""

    retcode = 9
    retry = True


class StoppedError(ExpandError):
    """The run stopped between two steps on request, or the operator did not confirm its plan."""

    retcode = 10


def refuse(error: ExpandError | None) -> None:
    """Raise what was found against an operation, if there is anything."""
    if error is not None:
        raise error


def command_line(function: str, *values: object, **named: object) -> str:
    """Return the command that calls a runner function with these arguments.

    The shell and Salt read each argument as the value that it is here. A named argument that is
    None is left out.
    """
    words = [_argument(value) for value in values]
    words += [f"{name}={_argument(item)}" for name, item in named.items() if item is not None]
    # Salt's quotation marks read best within double ones.
    shell_words = [
        f'"{word}"' if "'" in word and not _EXPANDED.search(word) else shlex.quote(word)
        for word in words
    ]
    return " ".join(["salt-run", f"metalk8s_expand.{function}", *shell_words])


def _argument(value: object) -> str:
    if isinstance(value, str):
        if _PLAIN.fullmatch(value) and not _OTHER_TYPE.fullmatch(value):
            return value
        return "'" + value.replace("'", "''") + "'"
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, float):
        # Salt reads 1e+06 as a text.
        return f"{Decimal(repr(value)):f}".removesuffix(".0")
    return json.dumps(value)
