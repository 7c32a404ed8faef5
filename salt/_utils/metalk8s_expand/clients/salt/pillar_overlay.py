"""Give an orchestration a pillar that declares only its own node, which is faster to compile."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt import cache
from metalk8s_expand.clients.salt.pillar import PILLAR_KEY, compile_pillar
from metalk8s_expand.pillar_guard.isolation import remove_guard

# The option with the text of each file, by its number: the files themselves never change, so that
# orchestrations of different nodes can use them at the same time.
OPTION = "metalk8s_expand_declarations"
# With fewer declared nodes than this, a second look at the pillar costs more than it saves.
MIN_NODES = 100
FILE = "#!jinja|json\n{{{{ opts['{option}'][{number}] }}}}\n"


class PillarOverlay:
    """The pillar roots of the master, in which an orchestration finds one declared node.

    Each orchestration compiles the pillar of the master, and MetalK8s's deployment hands its pillar
    on to further jobs. With thousands of declared nodes this costs more than all other work of the
    master. ``declared`` is their number. If it is small, the roots stay as they are.

    Salt takes a pillar file from the first root that has it. So the options of the orchestration
    get a root before those of the operator, with a file in place of each one that only declares
    nodes. The other files, and external pillars, stay as they are.
    """

    def __init__(self, opts: Mapping[str, Any], declared: int) -> None:
        self._opts = opts
        # Salt 3008 caches the pillar all the same, and others would get this node alone from there.
        self._narrows = declared >= MIN_NODES and not opts.get("pillar_cache")
        self._versions: dict[Path, object] | None = None
        self._files: list[Mapping[str, Any]] = []
        self._roots: dict[str, list[str]] = {}

    def options(self, node: str) -> dict[str, Any]:
        """Return the master's options that differ for an orchestration of this node."""
        if not self._narrows:
            return {}
        if self._versions is None or _versions(self._versions) != self._versions:
            self._read()
        if not self._files:
            return {}
        texts = []
        for content in self._files:
            declared = content[PILLAR_KEY]
            nodes = {name: entry for name, entry in declared["nodes"].items() if name == node}
            texts.append(json.dumps({PILLAR_KEY: {**declared, "nodes": nodes}}))
        return {"pillar_roots": self._roots, OPTION: texts}

    def _read(self) -> None:
        """Read the pillar files, and write those that stand for them."""
        compiled = compile_pillar(self._opts)
        self._versions = _versions(compiled.files)
        files = [] if compiled.problems else list(compiled.files.items())
        found = {path: content for path, content in files if _only_declares(content)}
        self._files = list(found.values())
        self._roots = _with_first(self._opts, list(found))


def _only_declares(content: Any) -> bool:
    """Return whether a pillar file declares nodes, in data that JSON keeps, and says no more."""
    if not isinstance(content, Mapping) or content.keys() != {PILLAR_KEY}:
        return False
    declared = content[PILLAR_KEY]
    if not isinstance(declared, Mapping) or not isinstance(declared.get("nodes"), Mapping):
        return False
    try:
        return bool(json.loads(json.dumps(content)) == content)
    except (TypeError, ValueError):
        return False


def _with_first(opts: Mapping[str, Any], files: Sequence[Path]) -> dict[str, list[str]]:
    """Return the pillar roots, with a first one that has a file in place of each of these."""
    # The guard would hide the files to replace. They are known to render, so it is not needed.
    pillar_roots = remove_guard(opts["pillar_roots"])
    places = []
    for env, roots in pillar_roots.items():
        for number, file in enumerate(files):
            names = [file.relative_to(root) for root in roots if file.is_relative_to(root)]
            # In this environment another file may have the name.
            places += [(env, str(name), number) for name in names if _found(roots, name) == file]
    digest = hashlib.sha256(json.dumps(places).encode()).hexdigest()[:12]
    first = cache.ensure_directory(opts) / f"pillar-{digest}"
    for env, name, number in places:
        file = first / env / name
        cache.store_file(str(file.parent), file.name, FILE.format(option=OPTION, number=number))
    return {env: [str(first / env), *roots] for env, roots in pillar_roots.items()}


def _found(roots: Iterable[str], name: Path) -> Path | None:
    """Return the file that Salt takes for this name."""
    return next((file for root in roots if (file := Path(root) / name).is_file()), None)


def _versions(files: Iterable[Path]) -> dict[Path, object]:
    """Return for each file what changes with each write."""
    found: dict[Path, object] = {}
    for path in files:
        found[path] = None
        with suppress(OSError):
            stat = path.stat()
            found[path] = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
    return found
