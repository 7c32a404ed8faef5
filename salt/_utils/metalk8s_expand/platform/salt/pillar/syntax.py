"""Find the encoding, whitespace and YAML mistakes in a pillar file, with their line numbers."""

from __future__ import annotations

import re
from pathlib import Path

# Characters that look like a space, or like nothing, but that YAML does not treat as whitespace.
UNICODE_SPACE_NAMES = {
    **dict.fromkeys(map(chr, range(0x2000, 0x200B)), "a typographic space"),
    "\u00a0": "a no-break space",
    "\u202f": "a narrow no-break space",
    "\u2002": "an en space",
    "\u2003": "an em space",
    "\u2007": "a figure space",
    "\u2009": "a thin space",
    "\u200b": "a zero-width space",
    "\u3000": "an ideographic space",
    "\ufeff": "a byte-order mark",
}
UNICODE_SPACE = re.compile(f"[{''.join(UNICODE_SPACE_NAMES)}]")
_MARKDOWN_FENCE = re.compile(r"\s*(```|~~~)[\w ]*\r?$")


def find_file_problems(path: Path) -> list[str]:
    """Return a message for each encoding, whitespace or YAML syntax mistake in a pillar file.

    Many of these mistakes, such as a no-break space, are invisible in an editor.
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        return [f"{path} cannot be read: {error.strerror}"]
    if b"\0" in data:
        return [f"{path} is saved as UTF-16: save it as UTF-8"]
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line_number = data.count(b"\n", 0, error.start) + 1
        return [
            f"{path}, line {line_number}: a character is not saved as UTF-8, but as in Latin-1 or"
            " Windows-1252: save the file as UTF-8"
        ]
    problems = []
    for line_number, line in enumerate(text.split("\n"), 1):
        for problem in _find_line_problems(line):
            problems.append(f"{path}, line {line_number}: {problem}")
    return problems or _find_yaml_problems(path, text)


def _find_line_problems(line: str) -> list[str]:
    problems = []
    if _MARKDOWN_FENCE.match(line):
        problems.append("is a Markdown code fence: delete the line")
    code = line.partition(" #")[0]
    space = UNICODE_SPACE.search(code)
    if space and not code.lstrip().startswith("#"):
        problems.append(f"has {UNICODE_SPACE_NAMES[space[0]]}: replace it with a plain space")
    indentation = line.removesuffix(line.lstrip())
    if "\t" in indentation:
        problems.append("is indented with a tab: indent it with spaces")
    return problems


def _find_yaml_problems(path: Path, text: str) -> list[str]:
    """Return a YAML syntax error with its line number, which Salt does not always report."""
    import yaml

    if "{%" in text or "{{" in text:
        # A Jinja template need not be valid YAML before it is rendered.
        return []
    try:
        yaml.compose(text, Loader=yaml.SafeLoader)
    except RecursionError:
        return []  # The render error names the limit.
    except yaml.YAMLError as error:
        if isinstance(error, yaml.MarkedYAMLError) and error.problem_mark is not None:
            return [f"{path}, line {error.problem_mark.line + 1}: {error.problem}"]
        if isinstance(error, yaml.reader.ReaderError):
            line_number = text.count("\n", 0, error.position) + 1
            return [f"{path}, line {line_number}: has a control character: delete it"]
    return []
