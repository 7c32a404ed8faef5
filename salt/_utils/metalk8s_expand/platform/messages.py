"""Text for the operator, with its commands, code and node.

Operators paste commands into a shell, so the console must know where they are to keep each on one
line. Compose with ``Hint("uncordon it: ", command)``: an f-string would keep only the characters.

In JSON, text is a plain string, and the key ``commands`` of the same object lists its commands. A
list of texts such as ``notes`` has a second list such as ``note_details``, in the same order.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Protocol, TypedDict

RUNNER_PREFIX = "salt-run metalk8s_expand."
GENERAL_CODE = "general"

# Salt parses each argument as YAML, and keeps what does not parse, such as a glob that starts
# with "*". So these need no YAML quotes, unless they look like a number, a boolean or null.
_PLAIN_STRING = re.compile(r"[A-Za-z0-9_./*]([\w./*?,@+=%\[\]-]|:(?! |$)| (?!$))*")
_OTHER_SCALAR = re.compile(
    r"([0-9][0-9_]*(:[0-9_]+)*(\.[0-9_]*)?|\.[0-9_]+)([eE][-+]?[0-9]+)?|0[bx][0-9a-fA-F_]+"
    r"|(?i:true|false|yes|no|on|off|null|none|\.inf|\.nan)"
)
_SPECIAL_IN_DOUBLE_QUOTES = re.compile(r'["$`\\!]')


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

    def __str__(self) -> str:
        return self.text

    @property
    def commands(self) -> tuple[Command, ...]:
        return (self,)


@dataclass(frozen=True, init=False)
class Hint:
    """The concatenation of its parts, with the commands that they suggest."""

    text: str
    commands: tuple[Command, ...]

    def __init__(self, *parts: str | Message) -> None:
        commands = [each for part in parts if not isinstance(part, str) for each in part.commands]
        object.__setattr__(self, "text", "".join(map(str, parts)))
        object.__setattr__(self, "commands", tuple(dict.fromkeys(commands)))

    def __str__(self) -> str:
        return self.text

    def __bool__(self) -> bool:
        return bool(self.text)

    def transform(self, function: Callable[[str], str]) -> Hint:
        """Escape, truncate or redact the text as a whole.

        A command that is no longer in it is dropped, so that it cannot reveal what was removed.
        """
        return load_hint(function(self.text), [function(each.text) for each in self.commands])


# A plain string suggests no command.
Text = str | Command | Hint


class NoticeData(TypedDict):
    code: str
    node: str | None
    # The text without its prefix.
    message: str
    commands: list[str]


@dataclass(frozen=True, init=False)
class Notice:
    """A reason for a failure, or a note or warning that only informs."""

    # Part of the public interface.
    code: str
    message: Hint
    # Set if the message is about exactly one node.
    node: str | None
    # The start of the text if it names the node, such as "node w-1: ". When the console merges the
    # messages of several nodes, their names replace it.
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

    def prepend(self, *parts: str | Message) -> Notice:
        return Notice(self.code, Hint(*parts, self), self.node)

    def extend(self, *parts: str | Message) -> Notice:
        return Notice(self.code, Hint(self.message, *parts), self.node, self.prefix)

    def transform(self, function: Callable[[str], str]) -> Notice:
        # The prefix is kept apart, or a message about a node named "token" would be its secret.
        node = self.node and function(self.node)
        return Notice(self.code, self.message.transform(function), node, function(self.prefix))

    def as_dict(self) -> NoticeData:
        return {
            "code": str(self.code),
            "node": self.node,
            "message": self.message.text,
            "commands": serialize_commands(self),
        }


@dataclass(frozen=True)
class MessageList:
    title: str
    messages: Sequence[Notice]


def join_hints(hints: Iterable[str | Message | None], separator: str = "; ") -> Hint:
    """Join the hints that are not empty."""
    parts = [part for hint in hints if hint for part in (separator, hint)]
    return Hint(*parts[1:])


def split_at_commands(text: str, commands: Iterable[Command]) -> list[str | Command]:
    """Return the commands that occur in a text and the text around them, in reading order."""
    present = {each.text: each for each in commands if each.text and each.text in text}
    if not present:
        return [text]
    # One command can be the start of another, so the longest has to match first.
    pattern = "|".join(map(re.escape, sorted(present, key=len, reverse=True)))
    return [present.get(piece, piece) for piece in re.split(f"({pattern})", text)]


def chain_commands(*commands: Command) -> Command:
    return Command(" && ".join(command.text for command in commands))


def build_command(function: str, *args: object, **kwargs: object) -> Command:
    """Build a call of our runner whose arguments survive the shell and Salt. None is omitted."""
    words = [_format_for_salt(value) for value in args]
    words += [f"{key}={_format_for_salt(each)}" for key, each in kwargs.items() if each is not None]
    return Command(" ".join([RUNNER_PREFIX + function, *map(_quote_for_shell, words)]))


def _format_for_salt(value: object) -> str:
    if isinstance(value, str):
        is_plain = _PLAIN_STRING.fullmatch(value) and not _OTHER_SCALAR.fullmatch(value)
        return value if is_plain else "'" + value.replace("'", "''") + "'"
    if isinstance(value, float):
        # Salt parses 1e+06 as a string.
        return f"{Decimal(repr(value)):f}".removesuffix(".0")
    return str(value) if isinstance(value, bool) else json.dumps(value)


def _quote_for_shell(word: str) -> str:
    # YAML's single quotes are easier to read inside double quotes than escaped by shlex.
    if "'" in word and not _SPECIAL_IN_DOUBLE_QUOTES.search(word):
        return f'"{word}"'
    return shlex.quote(word)


def describe_node(code: str, name: str, predicate: Text) -> Notice:
    """Build a message such as "Node w-1 is not Ready"."""
    return Notice(code, predicate, name, prefix=f"Node {name} ")


def label_with_node(code: str, name: str, message: Text) -> Notice:
    """Build a message such as "w-1: nothing to change"."""
    return Notice(code, message, name, prefix=f"{name}: ")


def to_notice(message: str | Message) -> Notice:
    return message if isinstance(message, Notice) else Notice(GENERAL_CODE, message)


def serialize_commands(*hints: str | Message | None) -> list[str]:
    return [command.text for command in join_hints(hints).commands]


def serialize_texts(messages: Iterable[Notice]) -> list[str]:
    return list(map(str, messages))


def serialize_details(messages: Iterable[Notice]) -> list[NoticeData]:
    return [to_notice(message).as_dict() for message in messages]


def load_hint(text: str | None, commands: Iterable[str] | None) -> Hint:
    """Mark those of the commands that occur in a plain text."""
    return Hint(*split_at_commands(text or "", map(Command, commands or ())))


def load_notices(texts: Sequence[str], details: Sequence[NoticeData] | None) -> list[Notice]:
    """Early releases stored no details, so their messages get the general code."""
    if details is None or len(details) != len(texts):
        return list(map(to_notice, texts))
    problems = []
    for text, detail in zip(texts, details, strict=True):
        start = max(len(text) - len(detail["message"]), 0) if detail["node"] else 0
        message = load_hint(text[start:], detail.get("commands"))
        problems.append(Notice(detail["code"], message, detail["node"], text[:start]))
    return problems
