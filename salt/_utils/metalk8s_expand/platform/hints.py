"""Text for the operator, together with the commands that it suggests.

Operators paste commands into a shell, so the console must know where they are to keep each on one
line. Compose with ``Hint("uncordon it: ", command)``: an f-string would keep only the characters.
In JSON, text is a plain string, and the key ``commands`` of the same object lists its commands.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Protocol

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
