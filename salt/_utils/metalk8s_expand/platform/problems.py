"""Messages for the operator that also carry a machine-readable code and a node name.

The class ``Problem`` is used for all of them: problems, which make a command fail, and notes and
warnings, which only inform.

In JSON output, a list of message texts such as ``notes`` is accompanied by a list such as
``note_details``, which has the code and the node of each message, in the same order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TypedDict

# The code of a message that has no specific one.
GENERAL_CODE = "general"


class ProblemData(TypedDict):
    """The details of a problem, note or warning, as they appear in JSON output."""

    code: str
    node: str | None
    # The text without the prefix that names the node, such as "node w-1: ".
    message: str


@dataclass(frozen=True, eq=False, repr=False)
class Problem(str):
    """A message for the operator, with a machine-readable code and the node that it is about.

    A Problem is also a string, ``prefix + message``, so that one list can hold both Problems and
    plain strings. String operations return plain strings; use ``extend`` or ``transform`` to keep
    the fields. Convert it with ``str`` before returning it to Salt, which expects plain types.
    """

    # Identifies the cause. Codes are part of the public interface.
    code: str
    message: str
    # The node that the message is about, if it is about exactly one.
    node: str | None = None
    # The start of the text, which names the node, such as "node w-1: " or "Node w-1 ". When the
    # terminal output merges identical messages about several nodes, it replaces the prefix with the
    # list of names. The prefix is empty if the message names the node elsewhere.
    prefix: str = ""

    def __new__(cls, code: str, message: str, node: str | None = None, prefix: str = "") -> Problem:
        return super().__new__(cls, prefix + message)

    def __getnewargs__(self) -> tuple[str, str, str | None, str]:  # type: ignore[override]
        """Support pickle, which carries errors from a child process to its parent."""
        return self.code, self.message, self.node, self.prefix

    def extend(self, text: str) -> Problem:
        """Return a copy with ``text`` appended to the message."""
        return Problem(self.code, self.message + text, self.node, self.prefix)

    def transform(self, function: Callable[[str], str]) -> Problem:
        """Return a copy with ``function`` applied to the text and to the node name.

        Use this to escape, truncate or redact a message without losing its fields.
        """
        # Limits and secrets apply to the text as a whole, not to each part.
        text = function(str(self))
        prefix = function(self.prefix)
        if not text.startswith(prefix):
            prefix = ""
        node = None if self.node is None else function(self.node)
        return Problem(self.code, text.removeprefix(prefix), node, prefix)

    def as_dict(self) -> ProblemData:
        return {"code": str(self.code), "node": self.node, "message": str(self.message)}


@dataclass(frozen=True)
class MessageList:
    """Messages that are shown as a list below a title."""

    title: str
    messages: Sequence[Problem]


def describe_node(code: str, name: str, predicate: str) -> Problem:
    """Build a message about a Node object, such as "Node w-1 is not Ready"."""
    return Problem(code, predicate, name, prefix=f"Node {name} ")


def label_with_node(code: str, name: str, message: str) -> Problem:
    """Build a message that follows the node's name and a colon: "w-1: nothing to change"."""
    return Problem(code, message, name, prefix=f"{name}: ")


def to_problem(message: str) -> Problem:
    """Return the message as a ``Problem``: a string that also has a machine-readable code.

    A plain string gets the code "general". A ``Problem`` is returned unchanged.
    """
    if isinstance(message, Problem):
        return message
    return Problem(GENERAL_CODE, message)


def serialize_texts(messages: Iterable[str]) -> list[str]:
    """Convert messages to plain ``str`` objects, for a list such as ``notes`` in JSON output.

    A message may be a ``Problem``: a subclass of ``str`` that also has a code and a node name.
    Results that are returned to Salt must contain only built-in types.
    """
    return [str(message) for message in messages]


def serialize_details(messages: Iterable[str]) -> list[ProblemData]:
    """Return each message's code, node and text, for a JSON list such as ``note_details``."""
    return [to_problem(message).as_dict() for message in messages]


def load_problems(texts: Sequence[str], details: Sequence[ProblemData] | None) -> list[Problem]:
    """Rebuild messages with their codes and node names from two parallel lists in stored JSON.

    ``texts`` comes from ``serialize_texts``, and ``details`` from ``serialize_details``. If
    ``details`` is missing or differs in length from ``texts``, every message gets the code
    "general".
    """
    if details is None or len(details) != len(texts):
        return [to_problem(text) for text in texts]
    problems = []
    for text, detail in zip(texts, details, strict=True):
        prefix_length = max(len(text) - len(detail["message"]), 0) if detail["node"] else 0
        prefix = text[:prefix_length]
        problems.append(Problem(detail["code"], text[prefix_length:], detail["node"], prefix))
    return problems
