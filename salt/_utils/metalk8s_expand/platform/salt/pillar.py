"""Compile the Salt master's own pillar, and explain any mistakes in its files."""

from __future__ import annotations

import copy
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from metalk8s_expand.pillar_guard import isolation
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import Problem, to_problem
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.salt.master import get_pillar_id
from metalk8s_expand.platform.salt_calls.rendering import TOP_SHAPE_ERROR, render_pillar

log = logging.getLogger(__name__)


# The beginnings of Salt's messages about one SLS.
_RENDER_ERROR = re.compile(r"Rendering SLS '([^']*)' failed, render error:\s*")
_MISSING_SLS = re.compile(r"Specified SLS '([^']*)' in environment '([^']*)' is not available")
_SHAPE_ERROR = re.compile(
    r"(?:Include Declaration in )?SLS '([^']*)' (?:does not render|is not formed)"
)


PILLAR_KEY = "metalk8s_expand"
# The arguments of ``expand`` for the SLS.
RUN_KEY = "metalk8s_expand_run"
# The keys that belong below those two: the settings, a node's keys, its SSH settings, and the
# arguments that limit a run. At the top level, they have lost their indentation.
NESTED_KEYS = frozenset(
    """
    adjust_deployment canary certificates defaults deploy_timeout etcd_snapshot host_keys
    key_directory learner_timeout max_parallel networks nodes preflight probe_image profiles
    ssh_parallel ssh_timeout
    address labels profile roles ssh taints version
    host host_key key_path port sudo user
    dry_run plan
    """.split()  # noqa: SIM905
)

# The keys that lead to a value in nested mappings.
KeyPath = tuple[Any, ...]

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


@dataclass(frozen=True)
class CompiledPillar:
    """The master's pillar, together with any problems in its files."""

    # The merged data of the files that rendered.
    data: dict[str, Any]
    # The minion ID for which the pillar was compiled, such as ``bootstrap_master``.
    name: str
    problems: tuple[InvalidField | Problem, ...] = ()
    # The data of each file merged with its includes, in rendering order.
    files: Mapping[Path, Any] = field(default_factory=dict)

    @property
    def error(self) -> SettingsError | None:
        if not self.problems:
            return None
        return SettingsError(
            f"the pillar of {self.name} cannot be compiled",
            code="pillar-invalid",
            problems=self.problems,
            hint="fix the pillar file that the message names",
        )


def read_declared_pillar(opts: Mapping[str, Any]) -> Any:
    return read_master_pillar(opts).get(PILLAR_KEY)


def read_master_pillar(opts: Mapping[str, Any], master_id: str | None = None) -> dict[str, Any]:
    """Return the data of ``compile_pillar``, or raise SettingsError for a mistake in a file."""
    compiled = compile_pillar(opts, master_id)
    if compiled.error:
        raise compiled.error
    return compiled.data


def compile_pillar(opts: Mapping[str, Any], master_id: str | None = None) -> CompiledPillar:
    """Compile the master's pillar as ``state.orchestrate`` sees it, but without external pillars.

    Mistakes in pillar files are returned in the result instead of being raised.

    External pillars are skipped because this extension's external pillar module calls this
    function, which would recurse. That module passes the master's ID as ``master_id``, since its
    ``opts`` are those of a minion.
    """
    name = master_id or get_pillar_id(opts)
    pillar_opts = copy.deepcopy({key: value for key, value in opts.items() if key != "grains"})
    pillar_opts.update(
        ext_pillar=[],
        id=name,
        # The errors of a pillar that is already in the options would carry over.
        pillar={},
        pillarenv=None,
        # Omit the pillar guard, which hides the broken files that we have to report.
        pillar_roots=isolation.remove_guard(opts["pillar_roots"]),
        pillar_safe_render_error=False,
    )
    if master_id:
        # Ignore the saltenv that the minion has chosen.
        pillar_opts["saltenv"] = None
    data, rendered = render_pillar(pillar_opts, name)
    files = {Path(path): PillarFile(*file) for path, file in rendered.items()}

    problems: list[InvalidField | Problem] = []
    for error in data.pop("_errors", ()):
        problems += map(to_problem, explain_error(str(error), files, pillar_opts))
    if not problems and PILLAR_KEY not in data:
        problems += map(to_problem, explain_missing_key(files, opts))
    problems += find_merge_problems(files, data)
    unique_problems = tuple(dict.fromkeys(problems))
    log.debug("compiled the master's pillar: %d files, %d problems", len(files), len(problems))
    merged_by_path = {path: file.merged for path, file in files.items()}
    return CompiledPillar(data, name, unique_problems, merged_by_path)


def explain_error(
    error: str, files: Mapping[Path, PillarFile], opts: Mapping[str, Any]
) -> list[str]:
    """Translate one entry of the pillar's ``_errors`` into messages that name the faulty file."""
    if error == TOP_SHAPE_ERROR or error.startswith("No matching pillar environment"):
        cause = f"is not a valid top file: write base: {{{opts['id']}: [{PILLAR_KEY}]}}"
        return _explain_top_error(cause, opts)
    if error.startswith("Rendering Primary Top file"):
        return _explain_top_error(_summarize(error.partition("render error:")[2]), opts)
    if missing := _MISSING_SLS.match(error):
        return [_explain_missing_sls(missing[1], missing[2], opts)]
    return _explain_sls_error(error, files)


def explain_missing_key(files: Mapping[Path, PillarFile], opts: Mapping[str, Any]) -> list[str]:
    """Explain why a pillar without errors lacks ``metalk8s_expand``, if the cause is known."""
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
    """Name the broken top file, which Salt does not. ``cause`` applies if its syntax is right."""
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
    return next(filter(Path.is_file, (Path(root) / name for root in roots)), None)


def _format_paths(roots: Sequence[str], name: str) -> str:
    """Return a text such as "/a/top.sls or /b/top.sls", with each directory once."""
    paths = dict.fromkeys(str(Path(root).resolve() / name) for root in roots)
    return " or ".join(paths)


def _summarize(error: str) -> str:
    """Reduce an error to one line, without Salt's source excerpt, which may contain secrets."""
    return " ".join(error.partition("\n---")[0].split())


@dataclass(frozen=True)
class PillarFile:
    """One rendered pillar file."""

    # Its dotted SLS name.
    sls: str
    # The data of this file alone.
    content: Any
    # Its data merged with that of the files it includes.
    merged: Any

    @property
    def declaration(self) -> Any:
        """The file's value for the key ``metalk8s_expand``, or None if it lacks that key.

        If the value is empty, this is the list of the file's top-level keys instead: what was meant
        to be under ``metalk8s_expand`` may have ended up at the top level through wrong
        indentation.
        """
        content = as_mapping(self.content)
        if PILLAR_KEY not in content:
            return None
        return content[PILLAR_KEY] or list(content)


def find_merge_problems(
    files: Mapping[Path, PillarFile], pillar: Mapping[str, Any]
) -> list[InvalidField | Problem]:
    """Return the mistakes that render without errors, but lose or mix up data in ``pillar``."""
    contents = {path: file.content for path, file in files.items() if file.declaration is not None}
    return [
        *_find_conflicting_nodes(files),
        *_find_misplaced_keys(files, pillar),
        *_find_overwriting_empty_keys(contents, pillar),
        *_find_unicode_spaces(files),
    ]


def _find_conflicting_nodes(files: Mapping[Path, PillarFile]) -> Iterator[InvalidField]:
    """Yield an error for each node that two pillar files define with conflicting values.

    Only entries with an ``address`` count; one without is a deliberate override. Salt would merge
    the two entries, so one of the hosts would never be added or would get the wrong roles.
    """
    entries_by_name: dict[str, list[tuple[Path, Any]]] = {}
    for path, file in files.items():
        nodes = as_mapping(_lookup(file.declaration, ("nodes",)))
        for name, entry in nodes.items():
            address = _lookup(entry, ("address",))
            if address is None:
                continue
            earlier_entries = entries_by_name.setdefault(str(name), [])
            for other_path, other_entry in earlier_entries:
                keys = [str(key) for key in entry if other_entry.get(key) not in (None, entry[key])]
                if not keys:
                    continue
                hint = (
                    f"{other_path} declares it at {other_entry['address']}, and they differ in"
                    f" {', '.join(keys)}: keep one entry, or give each node its own name; an entry"
                    " that overrides values has no address"
                )
                message = f"is declared in two pillar files, {other_path} and {path}"
                yield InvalidField(f"{PILLAR_KEY}:nodes:{name}", address, message, hint)
                break
            earlier_entries.append((path, entry))


def _find_misplaced_keys(
    files: Mapping[Path, PillarFile], pillar: Mapping[str, Any]
) -> Iterator[Problem]:
    """Yield a message for each setting or node at the top level of one of our files.

    Other keys may belong to another formula, or hold YAML anchors.
    """
    declared_nodes = as_mapping(_lookup(pillar, (PILLAR_KEY, "nodes")))
    for path, file in files.items():
        content = as_mapping(file.content)
        owners = [key for key in (PILLAR_KEY, RUN_KEY) if key in content]
        if not owners and not file.sls.startswith(f"{PILLAR_KEY}."):
            continue
        for key, value in content.items():
            is_node = key in declared_nodes or _is_node_entry(value)
            # An include with Salt's option ``key`` moves the whole file below that key.
            if (is_node or key in NESTED_KEYS) and key in pillar:
                yield to_problem(
                    f"{path}: {key} stands beside {' and '.join(owners) or PILLAR_KEY}, not below"
                    " it: indent it, or move it to another file if it is not for this extension"
                )


def _is_node_entry(value: object) -> bool:
    keys = as_mapping(value).keys()
    return "address" in keys and ("profile" in keys or keys <= NESTED_KEYS)


def _find_overwriting_empty_keys(
    contents: Mapping[Path, Any], pillar: Mapping[str, Any]
) -> Iterator[Problem]:
    """Yield a message for each empty key, such as a bare ``nodes:``, that erased other data.

    YAML reads such a key as None. When Salt merges the pillar files, that None replaces whatever an
    earlier file has under the same key.
    """
    files_by_empty_key: dict[KeyPath, list[Path]] = {}
    for path, content in contents.items():
        for keys, value in _walk(content[PILLAR_KEY], (PILLAR_KEY,)):
            if value is None:
                files_by_empty_key.setdefault(keys, []).append(path)
    if not files_by_empty_key:
        return
    for path, content in contents.items():
        for keys, value in _walk(content[PILLAR_KEY], (PILLAR_KEY,)):
            if keys in files_by_empty_key and _is_lost(value, _lookup(pillar, keys)):
                # Report each empty key only once: there may be a file for every node.
                for empty_path in files_by_empty_key.pop(keys):
                    yield to_problem(
                        f"{empty_path}: {':'.join(map(str, keys))} has nothing below it,"
                        f" so Salt drops what {path} declares there: delete the empty key"
                    )


def _find_unicode_spaces(files: Mapping[Path, PillarFile]) -> Iterator[Problem]:
    for path, file in files.items():
        if file.declaration is None:
            continue
        # A line that is indented with such characters becomes a top-level key.
        top_level_keys = list(file.content)
        strings = _iterate_strings([file.declaration, top_level_keys])
        if any(UNICODE_SPACE.search(string) for string in strings):
            yield from map(to_problem, find_file_problems(path))


def _iterate_strings(value: object) -> Iterator[str]:
    """Yield every string in nested data, including keys."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for key, child in value.items():
            yield from _iterate_strings(key)
            yield from _iterate_strings(child)
    elif isinstance(value, (list, tuple)):
        for child in value:
            yield from _iterate_strings(child)


def _walk(value: object, keys: KeyPath) -> Iterator[tuple[KeyPath, object]]:
    yield keys, value
    for key, child in as_mapping(value).items():
        yield from _walk(child, (*keys, key))


def _lookup(value: object, keys: KeyPath) -> object:
    for key in keys:
        value = as_mapping(value).get(key)
    return value


def _is_lost(declared: object, merged: object) -> bool:
    """Return whether a declared value ends up missing or None. An overridden one is not lost."""
    if isinstance(declared, Mapping):
        return any(_is_lost(child, _lookup(merged, (key,))) for key, child in declared.items())
    return declared is not None and merged is None


def find_file_problems(path: Path) -> list[str]:
    """Return a file's encoding, whitespace and YAML mistakes, many of which an editor hides."""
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
    problems = [
        f"{path}, line {line_number}: {problem}"
        for line_number, line in enumerate(text.split("\n"), 1)
        for problem in _find_line_problems(line)
    ]
    return problems or _find_yaml_problems(path, text)


def _find_line_problems(line: str) -> Iterator[str]:
    if _MARKDOWN_FENCE.match(line):
        yield "is a Markdown code fence: delete the line"
    content = line.partition(" #")[0]
    space = UNICODE_SPACE.search(content)
    if space and not content.lstrip().startswith("#"):
        yield f"has {UNICODE_SPACE_NAMES[space[0]]}: replace it with a plain space"
    if "\t" in line.removesuffix(line.lstrip()):
        yield "is indented with a tab: indent it with spaces"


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
