"""Add the file and the line to Salt's errors about the pillar, which often name neither."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.failure_rules import FailureRule, diagnose

# Characters that look like a space, or like nothing, but that YAML takes for text.
UNICODE_SPACE = "[\u00a0\u2000-\u200b\u202f\u3000\ufeff]"

# These match an entry of the pillar's ``_errors``. Without the group ``sls``, a top file is wrong.
ERROR_RULES = (
    FailureRule(
        r"^Rendering Primary Top file|^No matching pillar environment|rendering pillar top file"
        r"|^Specified SLS 'metalk8s_expand' in environment '(?!base')",
        "the top file is invalid",
        "a valid one is base: {{{master}: [metalk8s_expand]}}",
    ),
    FailureRule(
        r"^Specified SLS '(?P<sls>[^']*)' in environment '(?P<saltenv>[^']*)'",
        "a file is missing",
        "restore it, or remove {sls} where it is listed",
    ),
    FailureRule(r"SLS '(?P<sls>[^']*)'", "a file does not render", "correct it"),
)

# These match the text of a file. They find what an editor hides, or Salt's error misrepresents.
TEXT_RULES = (
    FailureRule("[\0\udc80-\udcff]", "a character is not UTF-8", "save the file as UTF-8"),
    FailureRule(
        rf"(?m)^(?![^\S\n]*#)((?! #).)*?{UNICODE_SPACE}",
        "a space is a Unicode character, such as a no-break space",
        "replace all of them with plain spaces",
    ),
    FailureRule(r"(?m)^ *\t", "a line is indented with a tab", "indent with spaces"),
    FailureRule(r"(?m)^ *(```|~~~)[\w ]*\r?$", "a line is a Markdown code fence", "delete it"),
    FailureRule(r"[\x01-\x08\x0b\x0c\x0e-\x1f\x7f]", "a line has a control character", "delete it"),
)


def explain_error(
    error: str, paths_by_sls: Mapping[str, Path], top_files: Sequence[Path], opts: Mapping[str, Any]
) -> list[str]:
    # What follows the dashes is an excerpt of the file, which may contain secrets.
    words = " ".join(error.partition("\n---")[0].split())
    found = next(diagnose(ERROR_RULES, words, master=opts["id"]), None)
    if found is None:
        return [words]
    groups = found.match.groupdict()
    if "sls" not in groups:
        paths = top_files
    elif groups["sls"] in paths_by_sls:
        paths = [paths_by_sls[groups["sls"]]]
    else:
        roots = opts["pillar_roots"].get(groups.get("saltenv"), ())
        paths = [Path(root, groups["sls"].replace(".", "/") + ".sls") for root in roots]
    mistakes = [mistake for path in paths for mistake in find_mistakes(path)]
    return mistakes or [f"{' or '.join(map(str, paths))}: {words.rstrip('.')}; {found.hint.text}"]


def find_mistakes(path: Path) -> list[str]:
    """Return the first line with each kind of mistake in a file, or else its YAML error."""
    try:
        text = path.read_bytes().decode("utf-8-sig", "surrogateescape")
    except OSError:
        return []
    mistakes = []
    for found in diagnose(TEXT_RULES, text):
        line = text.count("\n", 0, found.match.start()) + 1
        mistakes.append(f"{path}, line {line}: {found.cause}; {found.hint.text}")
    return mistakes or _find_yaml_error(path, text)


def _find_yaml_error(path: Path, text: str) -> list[str]:
    import yaml

    # A Jinja template need not be valid YAML before it is rendered.
    if "{%" in text or "{{" in text:
        return []
    try:
        yaml.compose(text, Loader=yaml.SafeLoader)
    except (yaml.YAMLError, RecursionError) as error:
        if isinstance(error, yaml.MarkedYAMLError) and error.problem_mark:
            return [f"{path}, line {error.problem_mark.line + 1}: {error.problem}"]
    return []
