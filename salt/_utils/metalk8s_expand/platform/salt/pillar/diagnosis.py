"""Turn Salt's pillar errors into messages that name the file and say how to fix it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from metalk8s_expand.pillar_guard import isolation
from metalk8s_expand.platform.salt.master import get_pillar_id
from metalk8s_expand.platform.salt.pillar.merge import PILLAR_KEY, PillarFile
from metalk8s_expand.platform.salt.pillar.syntax import find_file_problems
from metalk8s_expand.platform.salt_calls.pillar import TOP_SHAPE_ERROR

# The beginnings of Salt's messages about one SLS.
_RENDER_ERROR = re.compile(r"Rendering SLS '([^']*)' failed, render error:\s*")
_MISSING_SLS = re.compile(r"Specified SLS '([^']*)' in environment '([^']*)' is not available")
_SHAPE_ERROR = re.compile(
    r"(?:Include Declaration in )?SLS '([^']*)' (?:does not render|is not formed)"
)


def explain_error(
    error: str, files: Mapping[Path, PillarFile], opts: Mapping[str, Any]
) -> list[str]:
    """Translate one entry of the pillar's ``_errors`` into messages that name the faulty file.

    ``files`` are the pillar files that Salt tried to render.
    """
    if error == TOP_SHAPE_ERROR or error.startswith("No matching pillar environment"):
        cause = f"is not a valid top file: write base: {{{opts['id']}: [{PILLAR_KEY}]}}"
        return _explain_top_error(cause, opts)
    if error.startswith("Rendering Primary Top file"):
        return _explain_top_error(_summarize(error.partition("render error:")[2]), opts)
    if missing := _MISSING_SLS.match(error):
        return [_explain_missing_sls(missing[1], missing[2], opts)]
    return _explain_sls_error(error, files)


def explain_missing_key(files: Mapping[Path, PillarFile], opts: Mapping[str, Any]) -> list[str]:
    """Explain why a pillar that compiled without errors lacks the key ``metalk8s_expand``.

    Two causes are recognized: ``metalk8s_expand.sls`` has only other top-level keys, or the
    operator has not created a ``top.sls``. Otherwise, the list is empty.
    """
    for path, file in files.items():
        if file.sls == PILLAR_KEY and file.content:
            first_keys = ", ".join(map(str, list(file.content)[:3]))
            return find_file_problems(path) or [
                f"{path} has no key {PILLAR_KEY}; it begins with {first_keys}"
            ]
    # The pillar guard has a top.sls, so Salt does not notice if the operator has none.
    configured_roots = list(opts["pillar_roots"].get("base", ()))
    roots = [root for root in configured_roots if not isolation.is_guard(root)]
    # The two lists differ only if that root is configured.
    if roots and roots != configured_roots and find_pillar_file(roots, "top.sls") is None:
        content = f"base: {{{get_pillar_id(opts)}: [{PILLAR_KEY}]}}"
        return [f"there is no {_format_paths(roots, 'top.sls')}: create it with the line {content}"]
    return []


def _explain_top_error(cause: str, opts: Mapping[str, Any]) -> list[str]:
    """Return messages that name the broken pillar top file, which Salt's own error does not.

    ``cause`` is the description to use if no top file has an encoding or syntax mistake.
    """
    top_files = []
    problems = []
    for roots in opts["pillar_roots"].values():
        if top_file := find_pillar_file(roots, "top.sls"):
            top_files.append(top_file)
            problems += find_file_problems(top_file)
    if problems:
        return problems
    # The top file of base is the one that operators edit.
    base_top_file = find_pillar_file(opts["pillar_roots"].get("base", ()), "top.sls")
    suspects = [base_top_file] if base_top_file else top_files
    return [f"{' or '.join(map(str, suspects))}: {cause}"]


def _explain_missing_sls(sls: str, saltenv: str, opts: Mapping[str, Any]) -> str:
    if sls == PILLAR_KEY and saltenv != "base":
        top_file = find_pillar_file(opts["pillar_roots"].get("base", ()), "top.sls")
        if top_file:
            return f"{top_file}: list {PILLAR_KEY} under base, not under {saltenv}"
    file_name = sls.replace(".", "/") + ".sls"
    paths = _format_paths(opts["pillar_roots"][saltenv], file_name)
    return f"there is no {paths}: restore it, or remove {sls} where it is listed"


def _explain_sls_error(error: str, files: Mapping[Path, PillarFile]) -> list[str]:
    render_error = _RENDER_ERROR.match(error)
    match = render_error or _SHAPE_ERROR.match(error)
    for path, file in files.items():
        if match and file.sls == match[1]:
            cause = error[render_error.end() :] if render_error else error
            return find_file_problems(path) or [f"{path}: {_summarize(cause)}"]
    return [_summarize(error)]


def find_pillar_file(roots: Iterable[str], name: str | Path) -> Path | None:
    """Return the file that Salt reads for this relative path: the first one among the roots."""
    for root in roots:
        path = Path(root) / name
        if path.is_file():
            return path
    return None


def _format_paths(roots: Sequence[str], name: str) -> str:
    """Return the path of the file ``name`` in each pillar root, as in "/a/top.sls or /b/top.sls".

    Roots that resolve to the same directory appear once.
    """
    paths = dict.fromkeys(str(Path(root).resolve() / name) for root in roots)
    return " or ".join(paths)


def _summarize(error: str) -> str:
    """Reduce an error to one line, without Salt's source excerpt, which may contain secrets."""
    return " ".join(error.partition("\n---")[0].split())
