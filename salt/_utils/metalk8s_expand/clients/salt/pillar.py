"""The pillar that the Salt master renders for itself and for the declaration."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt.master import get_pillar_id
from metalk8s_expand.console.salt_output import hide_logs_from_terminal
from metalk8s_expand.errors import InvalidField, SettingsError
from metalk8s_expand.pillar_guard import isolation

PILLAR_KEY = "metalk8s_expand"
FIX_FILE = "fix the pillar file that the message names"
# Salt's own words for a top file that is not a mapping of saltenvs to targets to lists.
TOP_SHAPE_ERROR = "Error encountered while rendering pillar top file."

# Blanks that look like a space and are none to YAML, by their names.
ODD_BLANKS = {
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
# The beginning of Salt's message about a file.
_SLS = re.compile(r"Rendering SLS '([^']*)' failed, render error:\s*")
_MISSING_SLS = re.compile(r"Specified SLS '([^']*)' in environment '([^']*)' is not available")
_NO_MAPPING = re.compile(
    r"(?:Include Declaration in )?SLS '([^']*)' (?:does not render|is not formed)"
)
_FENCE = re.compile(r"\s*(```|~~~)[\w ]*\r?$")
_ODD_BLANK = re.compile(f"[{''.join(ODD_BLANKS)}]")


@dataclass(frozen=True)
class CompiledPillar:
    """The pillar of the master: the data of the files that are right, and what is wrong.

    ``files`` has what each pillar file says, with the files that it includes, in the order in which
    they were rendered.
    """

    data: dict[str, Any]
    name: str
    problems: tuple[InvalidField | str, ...] = ()
    files: Mapping[Path, Any] = field(default_factory=dict)

    @property
    def error(self) -> SettingsError | None:
        """The error of a pillar that is not whole, or None."""
        if not self.problems:
            return None
        return SettingsError(
            f"the pillar of {self.name} cannot be compiled", problems=self.problems, hint=FIX_FILE
        )


def read_declared_pillar(opts: Mapping[str, Any]) -> Any:
    """Return what the pillar of the master declares under ``metalk8s_expand``, or None."""
    return read_master_pillar(opts).get(PILLAR_KEY)


def read_master_pillar(opts: Mapping[str, Any], master_id: str | None = None) -> dict[str, Any]:
    """Return the pillar that ``state.orchestrate`` sees, without external pillars.

    Raises SettingsError with all problems when the pillar does not render.
    """
    compiled = compile_pillar(opts, master_id)
    if compiled.error:
        raise compiled.error
    return compiled.data


def compile_pillar(opts: Mapping[str, Any], master_id: str | None = None) -> CompiledPillar:
    """Compile the pillar that ``state.orchestrate`` sees, without external pillars.

    The external pillar of this extension calls this function.
    """
    import salt.config
    import salt.pillar
    import salt.utils.yamldumper

    # Salt's filter yaml writes NULL for a class that it does not know.
    salt.utils.yamldumper.SafeOrderedDumper.add_representer(
        MasterGrains, lambda dumper, grains: dumper.represent_dict(grains)
    )
    name = master_id or get_pillar_id(opts)
    own = copy.deepcopy({key: value for key, value in opts.items() if key != "grains"})
    # Errors of a pillar that is already in the options would appear in this one.
    own.update(
        {
            "ext_pillar": [],
            "id": name,
            "pillar": {},
            "pillarenv": None,
            # The guard would hide the mistakes that our commands have to report.
            "pillar_roots": isolation.remove_guard(opts["pillar_roots"]),
            "pillar_safe_render_error": False,
        }
    )
    if master_id:
        # These options are those of a minion's pillar, whose saltenv the minion chooses.
        own["saltenv"] = None
    files: dict[Path, _File] = {}

    class RecordedPillar(salt.pillar.Pillar):  # type: ignore[misc]
        """A pillar that remembers what each of its files says, before Salt merges them."""

        def render_pstate(self, sls: str, saltenv: str, mods: Any, *more: Any) -> Any:
            grains.is_with_files = True
            if not isinstance(self.rend, isolation.BoundedRenderers):  # type: ignore[has-type]
                self.rend = isolation.BoundedRenderers(self.rend)  # type: ignore[has-type]
            try:
                result = super().render_pstate(sls, saltenv, mods, *more)
            except (AttributeError, StopIteration):
                # Salt raises these when an item of include is not the name of an SLS.
                error = f"Include Declaration in SLS '{sls}' is not formed as a list of names"
                result = (None, mods, [error])
            path = self.client.get_state(sls, saltenv).get("dest")
            if path:
                files[Path(path)] = _File(sls, result[1].get(sls), result[0])
            return result

        def get_top(self) -> Any:
            try:
                top, errors = super().get_top()
            except (AttributeError, TypeError):
                # Salt raises these when a top file is valid YAML of another shape.
                return {}, [TOP_SHAPE_ERROR]
            return top, errors

    # Those that state.orchestrate has.
    grains = MasterGrains(
        name, lambda: salt.config.mminion_config(str(own.get("conf_file")), dict(own))["grains"]
    )
    with hide_logs_from_terminal(opts), isolation.suppress_quoted_source():
        data = dict(RecordedPillar(own, grains, name, None).compile_pillar())
    problems: list[InvalidField | str] = []
    for error in data.pop("_errors", ()):
        problems += _top_problems(str(error), own) or _reasons(str(error), files, own)
    if not problems and PILLAR_KEY not in data:
        problems += _explain_missing_key(files, opts)
    problems += _contradictions(files)
    problems += _losses(files, data)
    problems += _find_odd_blanks(files)
    said = {path: file.merged for path, file in files.items()}
    return CompiledPillar(data, name, tuple(dict.fromkeys(problems)), said)


@dataclass(frozen=True)
class _File:
    """What one pillar file says, by the name of its SLS.

    ``merged`` is the same with what the files say that it includes.
    """

    sls: str
    content: Any
    merged: Any

    @property
    def declaration(self) -> Any:
        """The part of the declaration, or the whole of a file whose key for it has no value."""
        declared = self.content if isinstance(self.content, Mapping) else {}
        if PILLAR_KEY not in declared:
            return None
        return declared[PILLAR_KEY] or list(declared)


def _find_odd_blanks(files: Mapping[Path, _File]) -> Iterator[str]:
    """Yield the lines with look-alikes of a space, in files that render nevertheless."""
    for path, file in files.items():
        # A line that is indented with such blanks is a key beside the declaration.
        beside = [] if file.declaration is None else list(file.content)
        if any(_ODD_BLANK.search(text) for text in _texts([file.declaration, beside])):
            yield from find_file_problems(path)


def _texts(value: Any) -> Iterator[str]:
    """Yield every text of a tree, keys included."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _texts(key)
            yield from _texts(item)
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _texts(item)


class MasterGrains(dict[str, Any]):
    """The grains of the master's host, which Salt gathers only if a pillar file uses them."""

    def __init__(self, name: str, gather: Callable[[], Mapping[str, Any]]) -> None:
        super().__init__(id=name)
        self._gather: Callable[[], Mapping[str, Any]] | None = gather
        # Before Salt renders the first file, each of its loaders counts or copies the grains.
        self.is_with_files = False

    def _fill(self, key: object = None) -> None:
        if self._gather is not None and not super().__contains__(key):
            gather, self._gather = self._gather, None
            self.update({**gather(), "id": self["id"]})

    def __getitem__(self, key: str) -> Any:
        self._fill(key)
        return super().__getitem__(key)

    def __contains__(self, key: object) -> bool:
        self._fill(key)
        return super().__contains__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self._fill(key)
        return super().get(key, default)

    def __iter__(self) -> Iterator[str]:
        self._fill()
        return super().__iter__()

    def items(self) -> Any:
        self._fill()
        return super().items()

    def values(self) -> Any:
        self._fill()
        return super().values()

    def keys(self) -> Any:
        if self.is_with_files:
            self._fill()
        return super().keys()

    def __len__(self) -> int:
        return len(self.keys())

    def __bool__(self) -> bool:
        return True

    def __repr__(self) -> str:
        return repr({key: self[key] for key in self.keys()})

    def __deepcopy__(self, memo: object) -> MasterGrains:
        return self


def _contradictions(files: Mapping[Path, _File]) -> Iterator[InvalidField]:
    """Yield the nodes that two files declare, each with an address, and with different values.

    Salt merges the files, so that one of the two hosts would never be added, or get other roles.
    """
    earlier: dict[str, list[tuple[Path, Any]]] = {}
    for path, file in files.items():
        declared = file.declaration if isinstance(file.declaration, Mapping) else {}
        nodes = declared.get("nodes")
        for name, entry in nodes.items() if isinstance(nodes, Mapping) else ():
            address = entry.get("address") if isinstance(entry, Mapping) else None
            if address is None:
                continue
            entries = earlier.setdefault(str(name), [])
            for other, found in entries:
                keys = [str(key) for key in entry if found.get(key) not in (None, entry[key])]
                if not keys:
                    continue
                remedy = (
                    f"{other} declares it at {found['address']}, and they differ in"
                    f" {', '.join(keys)}: keep one entry, or give each node its own name; an entry"
                    " that overrides values has no address"
                )
                message = f"is declared in two pillar files, {other} and {path}"
                yield InvalidField(f"{PILLAR_KEY}:nodes:{name}", address, message, remedy)
                break
            entries.append((path, entry))


def _losses(files: Mapping[Path, _File], merged: Mapping[str, Any]) -> Iterator[str]:
    """Yield what a file declares and the merged declaration lacks."""
    said = {path: file.content for path, file in files.items() if file.declaration is not None}
    nodes = _at(merged, (PILLAR_KEY, "nodes"))
    for path, content in said.items():
        beside = content.get("nodes")
        entries = beside.items() if isinstance(beside, Mapping) else ()
        hosts = {name: entry for name, entry in entries if _at(entry, ("address",))}
        # Beside declared nodes the key may be of another program, unless its entries are as ours.
        lost = any("profile" in hosts[name] and not _at(nodes, (name,)) for name in hosts)
        if lost or (hosts and not nodes):
            yield f"{path}: nodes stands beside {PILLAR_KEY}, not below it: indent it"
    # Salt lets a key without a value replace what earlier files have below it.
    emptied: dict[tuple[Any, ...], list[str]] = {}
    for path, content in said.items():
        for keys, value in _places(content[PILLAR_KEY], (PILLAR_KEY,)):
            if value is None:
                emptied.setdefault(keys, []).append(str(path))
    for path, content in said.items() if emptied else ():
        for keys, value in _places(content[PILLAR_KEY], (PILLAR_KEY,)):
            if keys in emptied and _is_lost(value, _at(merged, keys)):
                # One line for each empty key: a fleet may have a file for each of its nodes.
                for empty in emptied.pop(keys):
                    yield (
                        f"{empty}: {':'.join(map(str, keys))} has nothing below it, so Salt"
                        f" drops what {path} declares there: delete the empty key"
                    )


def _places(value: Any, keys: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield each value of a tree with the keys that lead to it."""
    yield keys, value
    for key, item in value.items() if isinstance(value, Mapping) else ():
        yield from _places(item, (*keys, key))


def _at(tree: Any, keys: tuple[Any, ...]) -> Any:
    for key in keys:
        tree = tree.get(key) if isinstance(tree, Mapping) else None
    return tree


def _is_lost(stated: Any, merged: Any) -> bool:
    if isinstance(stated, Mapping):
        return any(_is_lost(item, _at(merged, (key,))) for key, item in stated.items())
    return stated is not None and merged is None


def _top_problems(error: str, opts: Mapping[str, Any]) -> list[str]:
    """Return why a top file does not render, if that is the error. Salt names no file."""
    if error == TOP_SHAPE_ERROR or error.startswith("No matching pillar environment"):
        cause = f"is not a valid top file: write base: {{{opts['id']}: [{PILLAR_KEY}]}}"
    elif error.startswith("Rendering Primary Top file"):
        cause = _one_line(error.partition("render error:")[2])
    else:
        return []
    tops = _find_tops(opts["pillar_roots"])
    problems = [problem for top in tops for problem in find_file_problems(top)]
    # Salt does not say which saltenv's top file failed. The operator writes that of base.
    suspects = _find_tops({"base": opts["pillar_roots"].get("base", ())}) or tops
    return problems or [f"{' or '.join(map(str, suspects))}: {cause}"]


def _find_tops(pillar_roots: Mapping[str, Sequence[str]]) -> list[Path]:
    """Return the top file that Salt reads in each saltenv: that of the first root that has one."""
    tops = []
    for roots in pillar_roots.values():
        candidates = [Path(root) / "top.sls" for root in roots]
        tops += [path for path in candidates if path.is_file()][:1]
    return tops


def _explain_missing_key(files: Mapping[Path, _File], opts: Mapping[str, Any]) -> list[str]:
    """Return why a pillar without errors has no declaration, if one file is the cause."""
    for path, file in files.items():
        if file.sls == PILLAR_KEY and file.content:
            keys = ", ".join(map(str, list(file.content)[:3]))
            return find_file_problems(path) or [
                f"{path} has no key {PILLAR_KEY}; it begins with {keys}"
            ]
    configured = list(opts["pillar_roots"].get("base", ()))
    roots = [root for root in configured if not isolation.is_guard(root)]
    if roots and roots != configured and not _find_tops({"base": roots}):
        content = f"base: {{{get_pillar_id(opts)}: [{PILLAR_KEY}]}}"
        return [f"there is no {_join_paths(roots, 'top.sls')}: create it with the line {content}"]
    return []


def _join_paths(roots: Sequence[str], name: str) -> str:
    """Return the paths at which Salt looks for a file. Roots may be links to each other."""
    paths = dict.fromkeys(str(Path(root).resolve() / name) for root in roots)
    return " or ".join(paths)


def find_file_problems(path: Path) -> list[str]:
    """Return what an editor has saved in a file that YAML cannot read as it looks."""
    try:
        data = path.read_bytes()
    except OSError as error:
        return [f"{path} cannot be read: {error.strerror}"]
    if b"\0" in data:
        return [f"{path} is saved as UTF-16: save it as UTF-8"]
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        return [
            f"{path}, line {line}: a character is not saved as UTF-8, but as in Latin-1 or"
            " Windows-1252: save the file as UTF-8"
        ]
    problems = []
    for number, content in enumerate(text.split("\n"), 1):
        place = f"{path}, line {number}"
        if _FENCE.match(content):
            problems.append(f"{place}: is a Markdown code fence: delete the line")
        code = content.partition(" #")[0]
        odd = _ODD_BLANK.search(code)
        if odd and not code.lstrip().startswith("#"):
            problems.append(f"{place}: has {ODD_BLANKS[odd[0]]}: type a plain space in its place")
        if "\t" in content[: len(content) - len(content.lstrip())]:
            problems.append(f"{place}: is indented with a tab: indent it with spaces")
    return problems or _syntax_problems(path, text)


def _syntax_problems(path: Path, text: str) -> list[str]:
    """Return what is no YAML, with its line, which Salt does not always tell."""
    import yaml

    if "{%" in text or "{{" in text:
        return []
    try:
        yaml.compose(text, Loader=yaml.SafeLoader)
    except yaml.YAMLError as error:
        if isinstance(error, yaml.MarkedYAMLError) and error.problem_mark is not None:
            return [f"{path}, line {error.problem_mark.line + 1}: {error.problem}"]
        if isinstance(error, yaml.reader.ReaderError):
            line = text.count("\n", 0, error.position) + 1
            return [f"{path}, line {line}: has a control character: delete it"]
    return []


def _reasons(error: str, files: Mapping[Path, _File], opts: Mapping[str, Any]) -> list[str]:
    """Return why a pillar file does not render, with its path.

    The lines of the file that Salt appends are left out: they may contain secrets.
    """
    missing = _MISSING_SLS.match(error)
    if missing and missing[1] == PILLAR_KEY and missing[2] != "base":
        tops = _find_tops({"base": opts["pillar_roots"].get("base", ())})
        if tops:
            return [f"{tops[0]}: list {PILLAR_KEY} under base, not under {missing[2]}"]
    if missing:
        name = missing[1].replace(".", "/")
        paths = _join_paths(opts["pillar_roots"][missing[2]], f"{name}.sls")
        return [f"there is no {paths}: restore it, or remove {missing[1]} where it is listed"]
    rendering = _SLS.match(error)
    named = rendering or _NO_MAPPING.match(error)
    path = next((path for path, file in files.items() if named and file.sls == named[1]), None)
    if path is None:
        return [_one_line(error)]
    cause = error[rendering.end() :] if rendering else error
    return find_file_problems(path) or [f"{path}: {_one_line(cause)}"]


def _one_line(text: str) -> str:
    return " ".join(text.partition("\n---")[0].split())
