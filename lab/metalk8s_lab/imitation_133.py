"""Turn the imitation of MetalK8s 134 into one of MetalK8s 133, whose Salt 3002 has Python 3.6.

The README of ``lab/metalk8s_133`` describes the result.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from metalk8s_lab.builders import tarball
from metalk8s_lab.errors import LabError
from metalk8s_lab.settings import LAB_DIR

SOURCES = LAB_DIR / "metalk8s_133"
# The bootstrap host's copy of this project's plugins and library, for the lab's own use. The
# master's container can read it, but the master does not serve it.
LIBRARY = "/etc/salt/lab-library"
_LIBRARY_DIRECTORIES = ("_modules", "_pillar", "_states", "_utils")
# The same files for the other hosts, at this path in the served tree.
_LIBRARY_ARCHIVE = "metalk8s/lab-library.tar"
_NEW_MODULE_RUN = "use_superseded: [module.run]\n"
# Further files that MetalK8s writes on the bootstrap host, by path.
HOST_FILES = {
    # The extension's installer uses crictl.
    "/etc/crictl.yaml": "runtime-endpoint: unix:///run/containerd/containerd.sock\n",
    # The master's orchestrations read this directory too.
    "/etc/salt/minion.d/99-metalk8s.conf": _NEW_MODULE_RUN,
}
_DEPLOY_NODE = "metalk8s/orchestrate/deploy_node.sls"
_ONLY_IN_134 = ("metalk8s/addons/node-problem-detector", "metalk8s/image-cache")
# The indented lines that follow a top-level key of a YAML file.
_BODY = r"(?: .*\n)+"
_FEATURES = rf"^features:\n{_BODY}"


def _format_pillar_check(phase: str, next_state: str) -> str:
    """Return a state that makes the minion refresh and check its pillar before ``next_state``."""
    return (
        f"Check pillar before {phase}:\n"
        "  salt.function:\n"
        "    - name: metalk8s.check_pillar_keys\n"
        "    - tgt: {{ node }}\n"
        "    - kwarg: {keys: [networks.service], raise_error: False}\n"
        "    - retry: {attempts: 5, interval: 3}\n"
        "    - require: [{salt: Wait minion available}]\n"
        f"    - require_in: [{{salt: {next_state}}}]\n\n"
    )


# Regular expressions and their replacements, by file of the served tree.
_TREE_PATCHES = {
    _DEPLOY_NODE: (
        (r"^\{%- set in_progress, applied = .*\n", ""),
        (rf"^Mark the deployment as begun:\n{_BODY}", ""),
        (rf"^Update NPD workload plane peers:\n{_BODY}", ""),
        (rf"^\{{#- This is skipped after a failure.*\nMark the deployment as ended:\n{_BODY}", ""),
        (r"^    - timeout: 300$", "    - timeout: 200"),
        # The inner orchestration inherits the saltenv of the outer one.
        (r"(register_etcd\]\n)    - saltenv: .*\n", r"\1"),
        (r"^(?=Install etcd node:)", _format_pillar_check("etcd deployment", "Install etcd node")),
        (r"^(?=Run the highstate:)", _format_pillar_check("highstate", "Run the highstate")),
    ),
    "metalk8s/roles/node/init.sls": ((r"^  - metalk8s\.image-cache\n", ""),),
    "metalk8s/roles/node/files/minion.j2": ((_FEATURES, _NEW_MODULE_RUN),),
}
# The same for the templates in lab/files.
_TEMPLATE_PATCHES = {
    "99-metalk8s.conf": (
        (r"MetalK8s 134", "MetalK8s 133"),
        (
            r"^  - metalk8s_expand:\n(?:      .*\n)+",
            "  - lab_node: /etc/salt/master-kubeconfig.conf\n",
        ),
        (_FEATURES, ""),
        (r"^minimum_auth_version: .*\n", ""),
    ),
    "minion": ((_FEATURES, ""),),
    # The library comes first, so that Salt 3006 loads the real plugins and not their stand-ins.
    "local-minion": (
        (r"^(    - @ARCHIVE@/salt\n)    - .*\n", rf"    - {LIBRARY}\n\1"),
        (r"^  base: .*\n", ""),
    ),
}


def write_library(salt: Path, target: Path) -> None:
    """Create ``target`` with the plugins and library from ``salt``, and the scripts to run them."""
    shutil.copytree(SOURCES / "library", target)
    for name in _LIBRARY_DIRECTORIES:
        shutil.copytree(salt / name, target / name)


def overlay(tree: Path, library: Path) -> None:
    """Modify ``tree``, the imitation of 134. ``library`` is the result of ``write_library``."""
    for name in _ONLY_IN_134:
        shutil.rmtree(tree / name)
    shutil.copytree(SOURCES / "salt", tree, dirs_exist_ok=True)
    for name, patches in _TREE_PATCHES.items():
        (tree / name).write_text(_patch(name, (tree / name).read_text(), patches))

    first_ssh_state = (r"^(?=Set grains ssh:)", (SOURCES / "install_python.sls").read_text() + "\n")
    deploy_node = tree / _DEPLOY_NODE
    deploy_node.write_text(_patch(_DEPLOY_NODE, deploy_node.read_text(), (first_ssh_state,)))

    entries = tarball.walk_tree(library, ".", lambda path: "__pycache__" not in path)
    tarball.write(tree / _LIBRARY_ARCHIVE, entries)


def patch_template(filename: str, text: str) -> str:
    """Return the text of a template from lab/files as Salt 3002 needs it."""
    return _patch(filename, text, _TEMPLATE_PATCHES.get(filename, ()))


def _patch(name: str, text: str, patches: tuple[tuple[str, str], ...]) -> str:
    for pattern, replacement in patches:
        text, count = re.subn(pattern, replacement, text, flags=re.MULTILINE)
        if count != 1:
            raise LabError(f"cannot patch {name} for MetalK8s 133: {count} matches of {pattern!r}")
    return text
