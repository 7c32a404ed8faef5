"""Reduce a failed command to its program. No pattern can tell which argument is a secret."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.remote.redact_logs import REDACTED

# How Salt's modules and Python's subprocess quote a command. The quotes in it are not escaped.
_QUOTED_COMMAND = re.compile(
    r"""(?P<start>\b(?:[Cc]ommand|[Cc]md)\b:? ['"])(?P<line>.{1,4000})"""
    r"""(?P<end>['"](?: run\b| failed| returned| timed out|, reason: ))""",
    re.DOTALL,
)
_WORD = re.compile(r"""[^\s'"=,;&|()\[\]]+""")
# What an error message needs to make sense: a short word, an option's name, or a path.
_PLAIN_WORD = re.compile(r".{1,3}|-{0,2}[a-z][a-z-]*|/[\w./-]*")
_URL = re.compile(r"(\w+://[^/\s]*)/\S+")


def hide_arguments(key: str, state: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """Return a state's key and result without the arguments of the command or URL in its name.

    A state's ID is often its name, and programs repeat their arguments in their errors.
    """
    # The key has the form MODULE_|-ID_|-NAME_|-FUNCTION.
    module, *parts = key.split("_|-")
    name = parts[1] if len(parts) > 2 else ""
    if module == "cmd" and name:
        short = _find_program(name)
        words = [each for each in _WORD.findall(name) if not _PLAIN_WORD.fullmatch(each)]
        # As in mysql -pSECRET.
        words += [each[2:] for each in words if re.match(r"-\w.{4}", each)]
    elif module == "http" and (url := _URL.fullmatch(name)):
        short, words = url[1], [name.removeprefix(url[1])]
    else:
        return key, state

    def hide(text: object) -> str:
        text = str(text).replace(name, short)
        for word in sorted(set(words) - {short}, key=len, reverse=True):
            text = text.replace(word, REDACTED)
        return text

    changes = dict(as_mapping(state.get("changes")))
    changes |= {each: hide(changes[each]) for each in ("stderr", "stdout") if changes.get(each)}
    texts = {each: hide(state[each]) for each in ("__id__", "comment") if state.get(each)}
    return key.replace(name, short), {**state, **texts, "changes": changes}


def hide_quoted_commands(text: str) -> str:
    return _QUOTED_COMMAND.sub(lambda m: m["start"] + _find_program(m["line"]) + m["end"], text)


def _find_program(line: str) -> str:
    """A shell command may start with variables."""
    line = re.sub(r"""^(?:\s*\w+=(?:'[^']*'|"[^"]*"|[^\s'"])*)*""", "", line)
    return next(iter(_WORD.findall(line)), "")
