"""Format the commands that error messages suggest, so that they can be pasted into a shell."""

from __future__ import annotations

import json
import re
import shlex
from decimal import Decimal

# Salt reads each argument as YAML. It reads these texts as a number, a truth value or nothing.
_OTHER_TYPE = re.compile(
    r"[-+]?[0-9][0-9_]*(:[0-9_]+)*(\.[0-9_]*)?([eE][-+]?[0-9]+)?|[-+]?\.[0-9_]+([eE][-+]?[0-9]+)?"
    r"|[-+]?0[bx][0-9a-fA-F_]+|(?i:true|false|yes|no|on|off|null|none|[-+]?\.inf|\.nan)"
)
# Text that YAML reads as it is, without quotation marks.
_PLAIN = re.compile(r"[A-Za-z0-9_./]([\w./*?,@+=%-]|:(?! |$)| (?!$))*")
# A shell replaces these characters within double quotes.
_EXPANDED = re.compile(r'["$`\\!]')


def format_command(function: str, *values: object, **named: object) -> str:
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
