"""
Print the text output of the ``metalk8s_expand`` runner in color.

The runner selects this outputter itself unless ``--out`` names another one. Color only reinforces
what the words say: red is a failure or a removal, yellow a warning or a change, and green a success
or an addition. It is turned off in a pipe, with ``--no-color``, with the ``NO_COLOR`` environment
variable, and on terminals that do not support it.

CLI Example:

.. code-block:: bash

    salt-run metalk8s_expand.plan
    NO_COLOR=1 salt-run metalk8s_expand.status
"""

import os

# The keys of a result that can hold rendered text.
TEXT_KEYS = ("text", "error")
ANSI_CODES = {
    "add": "32",
    "bad": "1;31",
    "change": "33",
    "good": "32",
    "remove": "31",
    "title": "1",
    "warn": "33",
}


def output(data, **kwargs):
    """
    Return the text of a runner result, in color if that is enabled. For a result without text,
    raise KeyError, which makes Salt use its default outputter.

    data
        The runner's result: ``text`` or ``error``, and ``styles``, a list of spans. Each span has a
        line number, a start column, an end column and the name of a style.
    """
    for key in TEXT_KEYS:
        if isinstance(data.get(key), str):
            text = data[key]
            return _colorize(text, data.get("styles") or ()) if _should_use_color() else text
    # This makes Salt fall back to its default outputter.
    raise KeyError("text")


def _should_use_color():
    """Return whether to use color. ``--force-color`` overrides the environment."""
    if __opts__.get("force_color"):
        return True
    is_color_disabled = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
    return bool(__opts__.get("color")) and not is_color_disabled


def _colorize(text, styles):
    """Insert the ANSI escape sequences for these styles into the text."""
    lines = text.split("\n")
    # Work backward, because each inserted sequence shifts the columns after it.
    for number, start, end, style in sorted(map(tuple, styles), reverse=True):
        line = lines[number]
        if style in ANSI_CODES:
            code = ANSI_CODES[style]
            lines[number] = f"{line[:start]}\033[{code}m{line[start:end]}\033[0m{line[end:]}"
    return "\n".join(lines)
