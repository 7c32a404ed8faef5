"""Print messages, and prepare external text for them."""

import sys
from typing import Sequence, TextIO

MAX_LISTED_VALUES = 5


def print_info(text: str) -> None:
    """Print progress or a result to stdout."""
    _write_line(sys.stdout, text)


def print_error(text: str) -> None:
    """Print an error to stderr, prefixed with the name of the command."""
    _write_line(sys.stderr, "install: " + text)


def _write_line(stream: TextIO, text: str) -> None:
    """Write a line immediately, as UTF-8, even if the locale cannot encode it."""
    stream.flush()
    # File names in other encodings contain surrogates, which need escaping.
    stream.buffer.write((text + "\n").encode("utf-8", "backslashreplace"))
    stream.buffer.flush()


def format_list(values: Sequence[str]) -> str:
    """Join values with commas. A long list is cut short with "and N more"."""
    text = ", ".join(values[:MAX_LISTED_VALUES])
    omitted = len(values) - MAX_LISTED_VALUES
    if omitted > 0:
        text += f" and {omitted} more"
    return text


def get_last_line(output: str) -> str:
    """Return the last informative line of a command's output, which usually holds its error."""
    for line in reversed(output.splitlines()):
        # crictl appends a line that only repeats that the command failed.
        if line.strip() and "command terminated with exit code" not in line:
            return line.strip()
    return "no output"


def decode_printable(data: bytes) -> str:
    """Decode UTF-8, escaping invalid bytes and all control characters but newline and tab."""
    text = data.decode("utf-8", "backslashreplace")
    return "".join(_escape_character(character) for character in text)


def _escape_character(character: str) -> str:
    if character.isprintable() or character in "\n\t":
        return character
    return ascii(character)[1:-1]
