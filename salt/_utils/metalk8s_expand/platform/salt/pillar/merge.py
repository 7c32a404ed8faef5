"""Find mistakes in pillar files that render without errors, but lose or mix up data when merged.

Only the declaration is checked. It may be spread over many files.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.errors import InvalidField
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.salt.pillar.syntax import UNICODE_SPACE, find_file_problems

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
    """Return the mistakes in the ``metalk8s_expand`` pillar files that Salt accepts silently.

    These are a node that two files define differently, a key that is not indented, an
    empty key that erases another file's data, and Unicode characters that look like spaces.
    ``pillar`` is the result of merging ``files``.
    """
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
                    yield (
                        to_problem(
                            f"{empty_path}: {':'.join(map(str, keys))} has nothing below it,"
                            f" so Salt drops what {path} declares there: delete the empty key"
                        )
                    )


def _find_unicode_spaces(files: Mapping[Path, PillarFile]) -> Iterator[Problem]:
    """Yield messages for ``metalk8s_expand`` files with a space look-alike, such as U+00A0."""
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
    """Yield every value in nested mappings, with its key path."""
    yield keys, value
    for key, child in as_mapping(value).items():
        yield from _walk(child, (*keys, key))


def _lookup(value: object, keys: KeyPath) -> object:
    """Return the value at a key path, or None."""
    for key in keys:
        value = as_mapping(value).get(key)
    return value


def _is_lost(declared: object, merged: object) -> bool:
    """Return whether merging the pillar files erased any value that one of them sets.

    ``declared`` is the data in that file, and ``merged`` is the data at the same key in the merged
    pillar. A value counts as erased if it ends up missing or None, but not if it was overridden.
    """
    if isinstance(declared, Mapping):
        return any(_is_lost(child, _lookup(merged, (key,))) for key, child in declared.items())
    return declared is not None and merged is None
