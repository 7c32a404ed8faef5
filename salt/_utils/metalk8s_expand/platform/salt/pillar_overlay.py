"""Speed up the orchestration that deploys a node by hiding all other nodes from its pillar."""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from metalk8s_expand.pillar_guard.isolation import remove_guard
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.pillar import PILLAR_KEY, compile_pillar, find_pillar_file

log = logging.getLogger(__name__)


# The stub files read their contents from this master option, by index. The stubs themselves never
# change, so orchestrations for different nodes can use them concurrently.
DECLARATIONS_OPTION = "metalk8s_expand_declarations"
# With fewer declared nodes, compiling the pillar again costs more than the overlay saves.
MIN_NODES = 100
STUB_TEMPLATE = "#!jinja|json\n{{{{ opts['{option}'][{number}] }}}}\n"


class PillarOverlay:
    """Overrides ``pillar_roots`` so that ``metalk8s_expand:nodes`` lists only the node to deploy.

    Every orchestration compiles the master's pillar, and MetalK8s's deployment passes that pillar
    on to further jobs. With thousands of nodes in it, this costs more than all of the master's
    other work. ``declared`` is the number of nodes in the pillar; if it is small, the overlay does
    nothing.

    Salt reads each pillar file from the first root that has it. The overlay therefore prepends a
    root with a small replacement (a stub) for each file that lists nodes and has no top-level key
    besides ``metalk8s_expand``. Other files and external pillars are unaffected.
    """

    def __init__(self, opts: Mapping[str, Any], declared: int) -> None:
        self._opts = opts
        # With pillar_cache, Salt 3008 would cache the reduced pillar and serve it to other jobs.
        self._is_enabled = declared >= MIN_NODES and not opts.get("pillar_cache")
        self._versions: dict[Path, object] | None = None
        self._files: list[Mapping[str, Any]] = []
        self._roots: dict[str, list[str]] = {}

    def options(self, node: str) -> dict[str, Any]:
        """Return the master options with which the pillar declares only ``node``, if that helps."""
        if not self._is_enabled:
            return {}
        if self._versions is None or _read_file_versions(self._versions) != self._versions:
            self._reload()
        return self._build_options(node) if self._files else {}

    def _build_options(self, node: str | None) -> dict[str, Any]:
        texts = []
        for content in self._files:
            declared = content[PILLAR_KEY]
            nodes = {name: entry for name, entry in declared["nodes"].items() if name == node}
            texts.append(json.dumps({PILLAR_KEY: {**declared, "nodes": nodes}}))
        return {"pillar_roots": self._roots, DECLARATIONS_OPTION: texts}

    def _reload(self) -> None:
        """Compile the pillar, and write a replacement for each file that only declares nodes."""
        compiled = compile_pillar(self._opts)
        self._versions = _read_file_versions(compiled.files)
        replaceable = {
            path: content
            for path, content in compiled.files.items()
            if not compiled.problems and _has_only_declarations(content)
        }
        self._files = list(replaceable.values())
        self._roots = _create_overlay_roots(self._opts, list(replaceable))
        # A file that imports a replaced one may derive its own keys from the complete node list.
        if self._files and compiled.data.keys() != {PILLAR_KEY}:
            reduced = compile_pillar({**self._opts, **self._build_options(None)})
            if {**reduced.data, PILLAR_KEY: None} != {**compiled.data, PILLAR_KEY: None}:
                self._files = []
        log.debug("pillar overlay: replacing %d of %d files", len(self._files), len(compiled.files))


def _has_only_declarations(content: Any) -> bool:
    """Return whether a file's data lists nodes, and can safely be replaced by a JSON copy."""
    if not isinstance(content, Mapping) or content.keys() != {PILLAR_KEY}:
        return False
    declared = content[PILLAR_KEY]
    if not isinstance(declared, Mapping) or not isinstance(declared.get("nodes"), Mapping):
        return False
    try:
        return bool(json.loads(json.dumps(content)) == content)
    except (TypeError, ValueError):
        return False


def _create_overlay_roots(opts: Mapping[str, Any], files: Sequence[Path]) -> dict[str, list[str]]:
    """Write a stub for each pillar file, and return ``pillar_roots`` that prefer these."""
    # The pillar guard would hide the files to replace. They are known to render.
    pillar_roots = remove_guard(opts["pillar_roots"])
    stubs = []
    for saltenv, roots in pillar_roots.items():
        for number, file in enumerate(files):
            names = [file.relative_to(root) for root in roots if file.is_relative_to(root)]
            for relative_path in names:
                # In this saltenv, an earlier root may shadow the file.
                if find_pillar_file(roots, relative_path) == file:
                    stubs.append((saltenv, str(relative_path), number))
    digest = hashlib.sha256(json.dumps(stubs).encode()).hexdigest()[:12]
    overlay_root = cache.ensure_directory(opts) / f"pillar-{digest}"
    for saltenv, name, number in stubs:
        file = overlay_root / saltenv / name
        stub = STUB_TEMPLATE.format(option=DECLARATIONS_OPTION, number=number)
        cache.store_file(str(file.parent), file.name, stub)
    return {
        saltenv: [str(overlay_root / saltenv), *roots] for saltenv, roots in pillar_roots.items()
    }


def _read_file_versions(files: Iterable[Path]) -> dict[Path, object]:
    """Return a value for each file that changes whenever the file is written."""
    versions: dict[Path, object] = {}
    for path in files:
        versions[path] = None
        with suppress(OSError):
            stat = path.stat()
            versions[path] = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
    return versions
