"""Compile the Salt master's own pillar, and reject it if a declared value was lost on the way."""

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
from metalk8s_expand.platform.messages import Notice, to_notice
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.salt.in_process.rendering import render_pillar
from metalk8s_expand.platform.salt.master import get_pillar_id
from metalk8s_expand.platform.salt.pillar_errors import UNICODE_SPACE, explain_error, find_mistakes

log = logging.getLogger(__name__)

PILLAR_KEY = "metalk8s_expand"
# The arguments of ``expand`` for the SLS.
RUN_KEY = "metalk8s_expand_run"
# The keys that belong below those two: the settings, a node's keys, its SSH settings, and the
# arguments that limit a run.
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


@dataclass(frozen=True)
class CompiledPillar:
    # The merged data of the files that rendered.
    data: dict[str, Any]
    # The minion ID for which the pillar was compiled, such as ``bootstrap_master``.
    name: str
    problems: tuple[InvalidField | Notice, ...] = ()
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


@dataclass(frozen=True)
class _File:
    path: Path
    sls: str
    # The data of this file alone, without its includes.
    content: Mapping[Any, Any]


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

    Our own external pillar calls this, and would recurse. It passes ``master_id``, because its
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
        # The pillar guard hides the broken files that we have to report.
        pillar_roots=isolation.remove_guard(opts["pillar_roots"]),
        pillar_safe_render_error=False,
    )
    if master_id:
        # Ignore the saltenv that the minion has chosen.
        pillar_opts["saltenv"] = None
    data, rendered = render_pillar(pillar_opts, name)
    files = [_File(Path(path), sls, as_mapping(own)) for path, (sls, own, _) in rendered.items()]

    messages = list(_explain_errors(data.pop("_errors", ()), files, pillar_opts))
    if not messages and PILLAR_KEY not in data:
        messages += _explain_missing_key(files, opts)
    messages += _find_unindented_keys(files, data)
    declaring = [file for file in files if PILLAR_KEY in file.content]
    messages += _find_erasing_keys(declaring, data)
    messages += _find_unicode_spaces(declaring)
    problems: list[InvalidField | Notice] = list(map(to_notice, dict.fromkeys(messages)))
    problems += _find_conflicting_nodes(declaring)
    log.debug("compiled the master's pillar: %d files, %d problems", len(files), len(problems))
    merged_by_path = {Path(path): merged for path, (_, _, merged) in rendered.items()}
    return CompiledPillar(data, name, tuple(problems), merged_by_path)


def find_pillar_file(roots: Iterable[str], name: str | Path) -> Path | None:
    """Return the file that Salt reads for this relative path: the first one among the roots."""
    return next(filter(Path.is_file, (Path(root) / name for root in roots)), None)


def _explain_errors(
    errors: Iterable[object], files: Sequence[_File], opts: Mapping[str, Any]
) -> Iterator[str]:
    paths_by_sls = {file.sls: file.path for file in files}
    for error in errors:
        tops = [find_pillar_file(roots, "top.sls") for roots in opts["pillar_roots"].values()]
        yield from explain_error(str(error), paths_by_sls, list(filter(None, tops)), opts)


def _explain_missing_key(files: Sequence[_File], opts: Mapping[str, Any]) -> list[str]:
    """Tell a declaration that Salt has not seen from a master that has none."""
    for file in files:
        if file.sls == PILLAR_KEY and file.content:
            return find_mistakes(file.path) or [f"{file.path} has no key {PILLAR_KEY}"]
    # The pillar guard has a top file, so Salt does not notice if the operator has none.
    all_roots = opts["pillar_roots"].get("base", ())
    roots = [root for root in all_roots if not isolation.is_guard(root)]
    if 0 < len(roots) < len(all_roots) and not find_pillar_file(roots, "top.sls"):
        line = f"base: {{{get_pillar_id(opts)}: [{PILLAR_KEY}]}}"
        paths = " or ".join(str(Path(root, "top.sls")) for root in roots)
        return [f"there is no {paths}: create it with the line {line}"]
    return []


def _find_unindented_keys(files: Sequence[_File], pillar: Mapping[str, Any]) -> Iterator[str]:
    """Other keys at the top level of our files may be another formula's, or hold YAML anchors."""
    declared_nodes = as_mapping(_look_up(pillar, (PILLAR_KEY, "nodes")))
    for file in files:
        owners = [key for key in (PILLAR_KEY, RUN_KEY) if key in file.content]
        if not owners and not file.sls.startswith(f"{PILLAR_KEY}."):
            continue
        for key, value in file.content.items():
            fields = as_mapping(value).keys()
            is_node = "address" in fields and ("profile" in fields or fields <= NESTED_KEYS)
            # An include with Salt's option ``key`` moves the whole file off the top level.
            if (is_node or key in declared_nodes or key in NESTED_KEYS) and key in pillar:
                yield (
                    f"{file.path}: {key} stands beside {' and '.join(owners) or PILLAR_KEY}, not"
                    " below it: indent it, or move it to another file if it is unrelated"
                )


def _find_erasing_keys(files: Sequence[_File], pillar: Mapping[str, Any]) -> Iterator[str]:
    """YAML reads a bare ``nodes:`` as None, which replaces what an earlier file has there."""
    leaves = [
        (file.path, keys, value)
        for file in files
        for keys, value in _list_leaves(file.content[PILLAR_KEY], (PILLAR_KEY,))
    ]
    # For each key, a file that has lost a value at or below it.
    losers = {
        keys[:depth]: path
        for path, keys, value in leaves
        if value is not None and _look_up(pillar, keys) is None
        for depth in range(1, len(keys) + 1)
    }
    for path, keys, value in leaves:
        if value is None and keys in losers:
            yield (
                f"{path}: {':'.join(map(str, keys))} has nothing below it, so Salt drops what"
                f" {losers[keys]} declares there: delete the empty key"
            )


def _find_unicode_spaces(files: Sequence[_File]) -> Iterator[str]:
    """A line that is indented with them is valid YAML, and becomes a top-level key."""
    for file in files:
        if _has_unicode_space([file.content[PILLAR_KEY], *file.content]):
            yield from find_mistakes(file.path)


def _find_conflicting_nodes(files: Sequence[_File]) -> Iterator[InvalidField]:
    """Salt would merge two hosts into one. An entry without an address is an intended override."""
    entries_by_name: dict[str, list[tuple[Path, Any]]] = {}
    for file in files:
        for name, entry in as_mapping(_look_up(file.content, (PILLAR_KEY, "nodes"))).items():
            if _look_up(entry, ("address",)) is None:
                continue
            earlier = entries_by_name.setdefault(str(name), [])
            for path, other in earlier:
                if keys := [str(key) for key in entry if other.get(key) not in (None, entry[key])]:
                    yield InvalidField(
                        f"{PILLAR_KEY}:nodes:{name}",
                        entry["address"],
                        f"is declared in two pillar files, {path} and {file.path}",
                        f"they differ in {', '.join(keys)}: keep one entry, or rename a node",
                    )
                    break
            earlier.append((file.path, entry))


def _has_unicode_space(value: object) -> bool:
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, (list, tuple)):
        return any(map(_has_unicode_space, value))
    return isinstance(value, str) and re.search(UNICODE_SPACE, value) is not None


def _list_leaves(value: object, keys: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], object]]:
    if not isinstance(value, Mapping):
        yield keys, value
        return
    for key, child in value.items():
        yield from _list_leaves(child, (*keys, key))


def _look_up(value: object, keys: Iterable[Any]) -> object:
    for key in keys:
        value = as_mapping(value).get(key)
    return value
