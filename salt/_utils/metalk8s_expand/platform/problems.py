"""Messages for the operator that also carry a machine-readable code and a node name.

The class ``Problem`` is used for all of them: problems, which make a command fail, and notes and
warnings, which only inform.

In JSON output, a list of message texts such as ``notes`` is accompanied by a list such as
``note_details``, which has the code, node and commands of each message, in the same order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TypedDict

from metalk8s_expand.platform.hints import (
    Command,
    Hint,
    Message,
    Text,
    load_hint,
    serialize_commands,
)

# The code of a message that has no specific one.
GENERAL_CODE = "general"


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
