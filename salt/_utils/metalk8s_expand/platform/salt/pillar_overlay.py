"""Speed up the orchestration that deploys a node by hiding all other nodes from its pillar.

Every orchestration compiles the master's pillar, and MetalK8s's deployment passes it on to further
jobs. With thousands of nodes in it, this costs more than all of the master's other work.

Salt reads each pillar file from the first root that has it. So the overlay prepends a root with a
stub for each file that lists nodes and has no top-level key besides ``metalk8s_expand``.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from metalk8s_expand.pillar_guard.isolation import remove_guard
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.pillar import PILLAR_KEY, compile_pillar, find_pillar_file

# The stubs read their contents from this master option, by index. They never change themselves, so
# orchestrations for different nodes can use them concurrently.
DECLARATIONS_OPTION = "metalk8s_expand_declarations"
STUB_TEMPLATE = "#!jinja|json\n{{{{ opts['{option}'][{number}] }}}}\n"
# With fewer declared nodes, compiling the pillar again costs more than the overlay saves.
MIN_NODES = 100


class PillarOverlay:
    def __init__(self, opts: Mapping[str, Any], declared: int) -> None:
        self._opts = opts
        # With pillar_cache, Salt 3008 would cache the reduced pillar and serve it to other jobs.
        self._is_enabled = declared >= MIN_NODES and not opts.get("pillar_cache")
        self._versions: dict[Path, object] | None = None
        self._declarations: list[Mapping[str, Any]] = []
        self._roots: dict[str, list[str]] = {}

    def options(self, node: str) -> dict[str, Any]:
        """Return the master options with which the pillar declares only ``node``, if that helps."""
        if not self._is_enabled:
            return {}
        if self._versions is None or _read_versions(self._versions) != self._versions:
            self._reload()
        return self._build_options(node) if self._declarations else {}

    def _build_options(self, node: str | None) -> dict[str, Any]:
        texts = []
        for declared in self._declarations:
            nodes = {name: entry for name, entry in declared["nodes"].items() if name == node}
            texts.append(json.dumps({PILLAR_KEY: {**declared, "nodes": nodes}}))
        return {"pillar_roots": self._roots, DECLARATIONS_OPTION: texts}

    def _reload(self) -> None:
        compiled = compile_pillar(self._opts)
        self._versions = _read_versions(compiled.files)
        files = {} if compiled.problems else compiled.files
        paths = [path for path, content in files.items() if _is_replaceable(content)]
        self._declarations = [files[path][PILLAR_KEY] for path in paths]
        self._roots = _create_roots(self._opts, paths)
        # A file that imports a replaced one may derive its own keys from the complete node list.
        if paths and compiled.data.keys() != {PILLAR_KEY}:
            reduced = compile_pillar({**self._opts, **self._build_options(None)})
            if {**reduced.data, PILLAR_KEY: None} != {**compiled.data, PILLAR_KEY: None}:
                self._declarations = []


def _is_replaceable(content: Any) -> bool:
    """Return whether a file only has a declaration with nodes, of which JSON loses nothing."""
    if as_mapping(content).keys() != {PILLAR_KEY}:
        return False
    try:
        has_nodes = isinstance(as_mapping(content[PILLAR_KEY]).get("nodes"), Mapping)
        return has_nodes and json.loads(json.dumps(content)) == content
    except (TypeError, ValueError):
        return False


def _create_roots(opts: Mapping[str, Any], files: Sequence[Path]) -> dict[str, list[str]]:
    """Write a stub for each pillar file, and return ``pillar_roots`` that prefer these."""
    # The pillar guard would hide the files to replace. They are known to render.
    pillar_roots = remove_guard(opts["pillar_roots"])
    stubs = []
    for saltenv, roots in pillar_roots.items():
        for number, file in enumerate(files):
            names = [str(file.relative_to(root)) for root in roots if file.is_relative_to(root)]
            # In this saltenv, an earlier root may shadow the file.
            visible = [name for name in names if find_pillar_file(roots, name) == file]
            stubs += [(saltenv, name, number) for name in visible]
    digest = hashlib.sha256(json.dumps(stubs).encode()).hexdigest()[:12]
    overlay = cache.ensure_directory(opts) / f"pillar-{digest}"
    for saltenv, name, number in stubs:
        file = overlay / saltenv / name
        stub = STUB_TEMPLATE.format(option=DECLARATIONS_OPTION, number=number)
        cache.store_file(str(file.parent), file.name, stub)
    return {saltenv: [str(overlay / saltenv), *roots] for saltenv, roots in pillar_roots.items()}


def _read_versions(files: Iterable[Path]) -> dict[Path, object]:
    """Return a value for each file that changes whenever the file is written."""
    versions: dict[Path, object] = dict.fromkeys(files)
    for path in versions:
        with suppress(OSError):
            stat = path.stat()
            versions[path] = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
    return versions
