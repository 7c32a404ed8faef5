"""The base class of the library's string enums."""

from __future__ import annotations

from enum import Enum


class StrEnum(str, Enum):
    """An enum whose members are strings and print as their value, like Python 3.11's StrEnum.

    Salt's YAML outputter cannot represent a member, so results must contain its ``value``.
    """

    __str__ = str.__str__
    __format__ = str.__format__  # type: ignore[assignment]
