"""Generate the Python 3.6 plugins that Salt 3002 loads in place of the real ones.

A thin plugin has the functions, signatures and docstrings of the real plugin, but passes each call
to the shim: see ``packaging/shim``.
"""

from __future__ import annotations

import ast
from pathlib import Path

# The directory of the archive that an old master serves.
TREE = "salt-3002"
HEADER = "packaging/bundle/thin_plugin_header.py"
# See ``commands/boundary.py``, which the build cannot import without Salt.
OMITTED = "<default>"
# The plugins that run on the master. The others belong to the standalone deployment, which needs
# Salt 3006, or run on minions: see ``old_minions.py``.
FORWARDED_PLUGINS = (
    "_modules/metalk8s_expand.py",
    "_roster/metalk8s_expand.py",
    "_runners/metalk8s_expand.py",
    "_states/metalk8s_expand.py",
    "_states/metalk8s_expand_key.py",
    "_states/metalk8s_expand_node.py",
)
# The files of salt/ that work on Salt 3002 as they are, and the path at which each is served.
COPIED_FILES = {
    "_output/metalk8s_expand.py": "_output/metalk8s_expand.py",
    "_roster/metalk8s_expand_preparing.py": "_roster/metalk8s_expand_preparing.py",
    "metalk8s_expand/expand.sls": "metalk8s_expand/expand.sls",
    "reactor/metalk8s_expand_add.sls": "metalk8s/reactor/metalk8s_expand_add.sls",
}


def collect_files(root: Path) -> dict[str, bytes]:
    """Return the shim, and the master's part of the served tree, by their paths in the archive."""
    files = {}
    for path in sorted((root / "packaging/shim").rglob("*.py")):
        files[path.relative_to(root / "packaging").as_posix()] = path.read_bytes()
    for source, served_path in COPIED_FILES.items():
        files[f"{TREE}/{served_path}"] = (root / "salt" / source).read_bytes()
    for plugin in FORWARDED_PLUGINS:
        files[f"{TREE}/{plugin}"] = render_plugin(root, plugin).encode()
    return files


def render_plugin(root: Path, plugin: str) -> str:
    """Return the source of the thin plugin for a real one, such as ``_runners/metalk8s_expand.py``.

    Salt names a plugin after its file, and each of these files has the name of its plugin.
    """
    real = ast.parse((root / "salt" / plugin).read_text(encoding="utf-8"))
    header = (root / HEADER).read_text(encoding="utf-8").partition("\n")[2]
    parts = [ascii(ast.get_docstring(real, clean=False)), header.replace("@PLUGIN@", plugin)]
    for node in real.body:
        if isinstance(node, ast.FunctionDef) and not node.name.startswith("_"):
            parts.append(_render_function(node, is_runner=plugin.startswith("_runners/")))
    return "\n".join(parts)


def _render_function(function: ast.FunctionDef, is_runner: bool) -> str:
    if is_runner and function.args.kwarg is None:
        # Like the real runner, reject an unknown argument ourselves, with our own exit code.
        function.args.kwarg = ast.arg("kwargs")
    if is_runner:
        function.args.defaults = [
            ast.Constant(OMITTED) if ast.literal_eval(default) is None else default
            for default in function.args.defaults
        ]
    docstring = ascii(ast.get_docstring(function, clean=False))
    return f"\n@_forward\ndef {function.name}({ast.unparse(function.args)}):\n    {docstring}\n"
