"""Format the commands that error messages suggest, so that they can be pasted into a shell."""

from __future__ import annotations

import json
import re
import shlex
from decimal import Decimal

# Salt parses each argument as YAML, which turns these strings into a number, a boolean or null.
_YAML_NON_STRING = re.compile(
    r"[-+]?[0-9][0-9_]*(:[0-9_]+)*(\.[0-9_]*)?([eE][-+]?[0-9]+)?|[-+]?\.[0-9_]+([eE][-+]?[0-9]+)?"
    r"|[-+]?0[bx][0-9a-fA-F_]+|(?i:true|false|yes|no|on|off|null|none|[-+]?\.inf|\.nan)"
)
# Strings that need no quotes in YAML.
_YAML_PLAIN_STRING = re.compile(r"[A-Za-z0-9_./]([\w./*?,@+=%-]|:(?! |$)| (?!$))*")
# Characters that a shell interprets even inside double quotes.
_SHELL_SPECIAL = re.compile(r'["$`\\!]')


def format_command(function: str, *args: object, **kwargs: object) -> str:
    """Return the ``salt-run`` command that calls a runner function with these arguments.

    For example, ``format_command("expand", "w-1", redeploy=True)`` returns
    ``salt-run metalk8s_expand.expand w-1 redeploy=True``. Each argument is quoted so that it
    survives both the shell and Salt's YAML parsing. Keyword arguments that are None are omitted.
    """
    words = [_format_yaml_value(value) for value in args]
    for name, value in kwargs.items():
        if value is not None:
            words.append(f"{name}={_format_yaml_value(value)}")
    return " ".join(["salt-run", f"metalk8s_expand.{function}", *map(_quote_for_shell, words)])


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
