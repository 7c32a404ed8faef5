"""Text for the operator, with its commands, code and node.

Operators paste commands into a shell, so the console must know where they are to keep each on one
line. Compose with ``Hint("uncordon it: ", command)``: an f-string would keep only the characters.
In JSON, text is a plain string, and the key ``commands`` of the same object lists its commands.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Protocol, TypedDict

RUNNER_PREFIX = "salt-run metalk8s_expand."

# Salt parses each argument as YAML, which turns these strings into a number, a boolean or null.
_YAML_NON_STRING = re.compile(
    r"[-+]?[0-9][0-9_]*(:[0-9_]+)*(\.[0-9_]*)?([eE][-+]?[0-9]+)?|[-+]?\.[0-9_]+([eE][-+]?[0-9]+)?"
    r"|[-+]?0[bx][0-9a-fA-F_]+|(?i:true|false|yes|no|on|off|null|none|[-+]?\.inf|\.nan)"
)
# Strings that need no quotes in YAML.
_YAML_PLAIN_STRING = re.compile(r"[A-Za-z0-9_./]([\w./*?,@+=%-]|:(?! |$)| (?!$))*")
# Characters that a shell interprets even inside double quotes.
_SHELL_SPECIAL = re.compile(r'["$`\\!]')


# The code of a message that has no specific one.
GENERAL_CODE = "general"


class Message(Protocol):
    """Anything that has a text and knows the commands in it."""

    @property
    def text(self) -> str: ...

    @property
    def commands(self) -> tuple[Command, ...]: ...


@dataclass(frozen=True)
class Command:
    """A command line that is ready to be pasted into a shell."""

    text: str
    # The runner function. Empty for any other command, and after a trip through JSON.
    function: str = field(default="", compare=False)

    def __str__(self) -> str:
        return self.text

    @property
    def commands(self) -> tuple[Command, ...]:
        return (self,)


@dataclass(frozen=True, init=False)
class Hint:
    """Text that may suggest commands. It is built by concatenating its parts."""

    text: str
    # Each of these occurs in the text.
    commands: tuple[Command, ...]

    def __init__(self, *parts: str | Message) -> None:
        commands: list[Command] = []
        for part in parts:
            if not isinstance(part, str):
                commands += part.commands
        object.__setattr__(self, "text", "".join(map(str, parts)))
        object.__setattr__(self, "commands", tuple(dict.fromkeys(commands)))

    def __str__(self) -> str:
        return self.text

    def __bool__(self) -> bool:
        return bool(self.text)

    def transform(self, function: Callable[[str], str]) -> Hint:
        """Return a copy that ``function`` has escaped, truncated or redacted.

        Limits and secrets apply to the text as a whole. A command that is no longer in the text is
        dropped, so that it cannot reveal what was removed.
        """
        texts = {each: function(each.text) for each in self.commands}
        commands = [each if text == each.text else Command(text) for each, text in texts.items()]
        return Hint(*split_at_commands(function(self.text), commands))

    def split_at_commands(self) -> list[str | Command]:
        return split_at_commands(self.text, self.commands)


# A plain string suggests no command.
Text = str | Command | Hint


def join_hints(hints: Iterable[str | Message | None], separator: str = "; ") -> Hint:
    """Join the hints that are not empty."""
    parts: list[str | Message] = []
    for hint in hints:
        if hint:
            parts += [separator, hint]
    return Hint(*parts[1:])


def serialize_commands(*hints: str | Message | None) -> list[str]:
    """Return the commands of these hints, for the key ``commands`` in JSON output."""
    return [command.text for command in join_hints(hints).commands]


def load_hint(text: str | None, commands: Iterable[str] | None) -> Hint:
    """Rebuild a hint from JSON, with those of the commands that occur in its text."""
    return Hint(*split_at_commands(text or "", map(Command, commands or ())))


def split_at_commands(text: str, commands: Iterable[Command]) -> list[str | Command]:
    """Return the commands that occur in a text and the text around them, in reading order."""
    present = {each.text: each for each in commands if each.text and each.text in text}
    if not present:
        return [text]
    # One command can be the start of another, so the longest has to match first.
    pattern = "|".join(map(re.escape, sorted(present, key=len, reverse=True)))
    return [present.get(piece, piece) for piece in re.split(f"({pattern})", text)]


def chain_commands(*commands: Command) -> Command:
    """Return one command line that runs each command if the previous one succeeded."""
    return Command(" && ".join(command.text for command in commands))


def build_command(function: str, *args: object, **kwargs: object) -> Command:
    """Return the ``salt-run`` command that calls a runner function with these arguments.

    For example, ``build_command("expand", "w-1", redeploy=True)`` returns
    ``salt-run metalk8s_expand.expand w-1 redeploy=True``. Each argument is quoted so that it
    survives both the shell and Salt's YAML parsing. Keyword arguments that are None are omitted.
    """
    words = [_format_yaml_value(value) for value in args]
    for name, value in kwargs.items():
        if value is not None:
            words.append(f"{name}={_format_yaml_value(value)}")
    text = " ".join([RUNNER_PREFIX + function, *map(_quote_for_shell, words)])
    return Command(text, function)


def _quote_for_shell(word: str) -> str:
    # YAML's single quotes are easier to read inside double quotes than escaped by shlex.
    if "'" in word and not _SHELL_SPECIAL.search(word):
        return f'"{word}"'
    return shlex.quote(word)


def _format_yaml_value(value: object) -> str:
    """Return the text that Salt's command-line parser reads back as this value."""
    if isinstance(value, str):
        if _YAML_PLAIN_STRING.fullmatch(value) and not _YAML_NON_STRING.fullmatch(value):
            return value
        return "'" + value.replace("'", "''") + "'"
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, float):
        # Avoid exponents: Salt parses 1e+06 as a string.
        return f"{Decimal(repr(value)):f}".removesuffix(".0")
    return json.dumps(value)


# Messages for the operator that also carry a machine-readable code and a node name.
#
# The class ``Problem`` is used for all of them: problems, which make a command fail, and notes and
# warnings, which only inform.
#
# In JSON output, a list of message texts such as ``notes`` is accompanied by a list such as
# ``note_details``, which has the code, node and commands of each message, in the same order.


class ProblemData(TypedDict):
    """The details of a problem, note or warning, as they appear in JSON output."""

    code: str
    node: str | None
    # The text without the prefix that names the node, such as "node w-1: ".
    message: str
    commands: list[str]


@dataclass(frozen=True, init=False)
class Problem:
    """A message for the operator, with a machine-readable code and the node that it is about."""

    # Identifies the cause. Codes are part of the public interface.
    code: str
    message: Hint
    # The node that the message is about, if it is about exactly one.
    node: str | None
    # The start of the text, which names the node, such as "node w-1: " or "Node w-1 ". When the
    # terminal output merges identical messages about several nodes, it replaces the prefix with the
    # list of names. The prefix is empty if the message names the node elsewhere.
    prefix: str

    def __init__(
        self, code: str, message: str | Message, node: str | None = None, prefix: str = ""
    ) -> None:
        object.__setattr__(self, "code", code)
        object.__setattr__(self, "message", Hint(message))
        object.__setattr__(self, "node", node)
        object.__setattr__(self, "prefix", prefix)

    def __str__(self) -> str:
        return self.text

    @property
    def text(self) -> str:
        return self.prefix + self.message.text

    @property
    def commands(self) -> tuple[Command, ...]:
        return self.message.commands

    def prepend(self, *parts: str | Message) -> Problem:
        """Return a copy with ``parts`` in front of the whole text, including its prefix."""
        return Problem(self.code, Hint(*parts, self), self.node)

    def extend(self, *parts: str | Message) -> Problem:
        return Problem(self.code, Hint(self.message, *parts), self.node, self.prefix)

    def transform(self, function: Callable[[str], str]) -> Problem:
        """Return a copy that ``function`` has escaped, truncated or redacted."""
        # The prefix is kept apart, or a message about a node named "token" would be its secret.
        node = None if self.node is None else function(self.node)
        return Problem(self.code, self.message.transform(function), node, function(self.prefix))

    def as_dict(self) -> ProblemData:
        return {
            "code": str(self.code),
            "node": self.node,
            "message": self.message.text,
            "commands": serialize_commands(self),
        }


@dataclass(frozen=True)
class MessageList:
    """Messages that are shown as a list below a title."""

    title: str
    messages: Sequence[Problem]


def describe_node(code: str, name: str, predicate: Text) -> Problem:
    """Build a message about a Node object, such as "Node w-1 is not Ready"."""
    return Problem(code, predicate, name, prefix=f"Node {name} ")


def label_with_node(code: str, name: str, message: Text) -> Problem:
    """Build a message that follows the node's name and a colon: "w-1: nothing to change"."""
    return Problem(code, message, name, prefix=f"{name}: ")


def to_problem(message: str | Message) -> Problem:
    """Give a text the code "general". A ``Problem`` keeps its own code."""
    if isinstance(message, Problem):
        return message
    return Problem(GENERAL_CODE, message)


def serialize_texts(messages: Iterable[Problem]) -> list[str]:
    return [str(message) for message in messages]


def serialize_details(messages: Iterable[Problem]) -> list[ProblemData]:
    return [to_problem(message).as_dict() for message in messages]


def load_problems(texts: Sequence[str], details: Sequence[ProblemData] | None) -> list[Problem]:
    """Rebuild messages from the two lists in stored JSON. Without details, they have no code."""
    if details is None or len(details) != len(texts):
        return [to_problem(text) for text in texts]
    problems = []
    for text, detail in zip(texts, details, strict=True):
        prefix_length = max(len(text) - len(detail["message"]), 0) if detail["node"] else 0
        prefix = text[:prefix_length]
        message = load_hint(text[prefix_length:], detail.get("commands"))
        problems.append(Problem(detail["code"], message, detail["node"], prefix))
    return problems
