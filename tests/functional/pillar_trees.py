"""Generate pillar trees, and compare their pillars with and without the pillar guard."""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests import extension

KEY = "metalk8s_expand"
MASTER, MINION = "boot_master", "db_master"
DECLARATION = "{% set rack = 7 %}\nmetalk8s_expand: {nodes: {w-1: {profile: worker}}}\n"
BROKEN_DECLARATIONS = ["metalk8s_expand: b: c\n", DECLARATION + "{{ nope.nope }}\n"]
IMPORT = "{% import_yaml 'metalk8s_expand.sls' as d %}\nimported: {{ d | json }}\n"
CERTIFICATES = "certificates: {days: 30}\n"
BODIES = [
    "certificates: {NAME: 1}\nlast: NAME\n",
    "networks: {pod: NAME}\nlist: [NAME]\n",
    "last: NAME\nlist: [{{ grains.id }}, {{ sls }}]\n",
    "NAME: {{ pillar.get('networks', {}) | json }}\n",
    "a: b: c\n",
    IMPORT,
]


@dataclass
class Tree:
    """The text of each SLS, and the master's options."""

    files: dict[str, str]
    options: dict[str, Any] = field(default_factory=dict)
    # Whether the top file is in a pillar root before the guard.
    has_earlier_top: bool = False


def assign(*names: str) -> str:
    return json.dumps({"base": {"*": names}})


def generate_tree(seed: int) -> Tree:
    rng = random.Random(seed)
    files = {KEY: rng.choice([DECLARATION, DECLARATION, *BROKEN_DECLARATIONS])}
    names = [KEY, "a", "b", "sub.c"]
    for name in names[1:]:
        includes = rng.sample([*names, "missing", {KEY: {"key": "nested"}}], rng.randint(0, 2))
        files[name] = rng.choice(BODIES).replace("NAME", name) + f"include: {includes}\n"
    top: dict[str, Any] = {"base": {}, "other": {"*": [rng.choice(["theirs", "missing"])]}}
    for target in ["*", *rng.sample([MASTER, MINION, "*_master", "I@networks:pod:ext"], 2)]:
        top["base"][target] = [
            {"match": "compound"},
            {"order": rng.randint(0, 2)},
            {"ignore_missing": rng.random() < 0.3},
            *rng.sample([*names, "missing", "metalk8s_*", "sub.*"], rng.randint(1, 3)),
        ]
    files["top"] = json.dumps(top)
    if rng.random() < 0.3:
        files.update(top="include: [second_top]\n", second_top=files["top"])
    flags = ("ext_pillar_first", "pillar_merge_lists", "pillar_includes_override_sls")
    options: dict[str, Any] = {flag: rng.random() < 0.5 for flag in flags}
    options["pillar_source_merging_strategy"] = rng.choice(["smart", "recurse", "overwrite"])
    return Tree(files, options, has_earlier_top=rng.random() < 0.4)


# These matter wherever the top file is.
_EXAMPLES = {
    "shared include": {"top": assign("a"), "a": f"include: [{KEY}, b]", "b": CERTIFICATES},
    "include in the declaration": {
        "top": assign(KEY),
        KEY: DECLARATION + "include: [b]",
        "b": CERTIFICATES,
    },
    "two broken files": {"top": assign(KEY, "a"), KEY: BROKEN_DECLARATIONS[0], "a": "a: b: c"},
    "imports": {
        "top": assign("a", "b", "c", KEY),
        "a": IMPORT,
        "b": "{% from 'metalk8s_expand.sls' import rack %}\nrack: {{ rack }}",
        "c": "{% from 'map.sls' import d with context %}\nindirect: {{ d | json }}",
        "map": "{% import_yaml 'metalk8s_expand.sls' as d with context %}",
    },
}
TREES = {
    **{name: Tree(files) for name, files in _EXAMPLES.items()},
    **{f"{name}, earlier top": Tree(files, {}, True) for name, files in _EXAMPLES.items()},
    # With an earlier top file, Salt 3002 needs the context: see the limits in docs/declare.md.
    "nested import without context": Tree(
        {"top": assign("b"), "a": IMPORT, "b": "{% from 'a.sls' import d %}\nb: {{ d | json }}"}
    ),
    "top is not YAML": Tree({"top": "a: b: c"}),
    "top has a Jinja error": Tree({"top": "{% endfor %}"}),
    "top is a string": Tree({"top": "base"}),
    "top has an empty target": Tree({"top": "base: {'*': }"}),
    "top has an unknown saltenv": Tree({"top": "bsae: {'*': [a]}"}),
    "top is missing": Tree({}),
    "top is imported": Tree({"top": assign("a"), "a": IMPORT.replace(KEY, "top")}),
    **{f"seed {seed}": generate_tree(seed) for seed in range(20)},
}


def write_tree(tree: Tree, base: Path) -> list[tuple[str, dict[str, Any]]]:
    """Write the files, and return requests for two pillars, each with and without the guard."""
    guard = base / KEY / "pillar_guard"
    shutil.copytree(extension.PACKAGE / "pillar_guard", guard)
    directories = {"theirs": "other", "top": "earlier" if tree.has_earlier_top else "later"}
    for name, text in {KEY: DECLARATION, "theirs": "last: theirs", **tree.files}.items():
        path = base / directories.get(name, "later") / f"{name.replace('.', '/')}.sls"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    requests = []
    for minion in (MASTER, MINION):
        for guards in ([str(guard)], []):
            roots = {
                "base": [f"{base}/earlier", *guards, f"{base}/later"],
                "other": [f"{base}/other"],
            }
            requests.append((minion, {**tree.options, "pillar_roots": roots}))
    return requests


def assert_guard_is_transparent(compile_pillars: Callable[..., Any], base: Path) -> None:
    """Check that the guard removes the declaration's errors on the master, and nothing else."""
    (base / "modules/pillar").mkdir(parents=True)
    (base / "modules/pillar/networks.py").write_text(
        "def ext_pillar(minion_id, pillar):\n    return {'networks': {'pod': 'ext'}}\n"
    )
    config = {
        "id": MASTER,
        "root_dir": str(base),
        "module_dirs": [f"{base}/modules"],
        "ext_pillar": [{"networks": {}}],
    }
    (base / "master").write_text(json.dumps(config))
    requests = []
    for number, tree in enumerate(TREES.values()):
        requests += write_tree(tree, base / str(number))

    pillars = iter(compile_pillars(str(base / "master"), requests))

    differences = {}
    for name in TREES:
        for minion in (MASTER, MINION):
            guarded, expected = next(pillars), next(pillars)
            assert "networks" in expected or name == "top is a string", (name, expected)
            if minion == MASTER:
                errors = expected.pop("_errors", [])
                if other_errors := [error for error in errors if f"SLS '{KEY}'" not in error]:
                    expected["_errors"] = other_errors
            if guarded != expected:
                differences[f"{name}: {minion}"] = {"guarded": guarded, "expected": expected}
    assert not differences, json.dumps(differences, indent=1)
