"""Turn the imitation of MetalK8s 134.0.7 into one of 133.0.19, whose Salt 3002 has Python 3.6.

The README of ``lab/metalk8s_133`` describes the result.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping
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
    # The master's orchestrations read this directory too.
    "/etc/salt/minion.d/99-metalk8s.conf": _NEW_MODULE_RUN,
}
_DEPLOY_NODE = "metalk8s/orchestrate/deploy_node.sls"
# The indented lines that follow a top-level key of a YAML file.
_BODY = r"(?: .*\n)+"
_FEATURES = rf"^features:\n{_BODY}"
# Regular expressions and their replacements, by file of the served tree.
_DEPLOYMENT_PATCHES = {
    _DEPLOY_NODE: (
        (r"MetalK8s 134\.0\.7", "MetalK8s 133.0.19"),
        (rf"^Set grains ssh:\n{_BODY}", r"\g<0>    - require: [{metalk8s: Install python36}]\n"),
        (r"(minion\.configured\]\n    - timeout:) 300$", r"\1 200"),
        (r"^ +- expected_salt_version: .*\n(.*attempts:) 5", r"\1 3"),
    ),
    "metalk8s/orchestrate/register_etcd.sls": (
        (r"module\.run:", "metalk8s.module_run:"),
        (r"retry: .*", "attempts: 31\n    - sleep_time: 10"),
    ),
    "metalk8s/defaults.yaml": (
        (r"^ +fs\.inotify\..*\n", ""),
        (r"(:4505: .*)/opt/saltstack/", r"\1salt-master"),
        (r"(:4506: .*)/opt/saltstack/", r"\1salt-master"),
        (r"(:4507: .*)/opt/saltstack/", r"\1salt-api"),
    ),
}
_ROLE_PATCHES = {
    "metalk8s/node/grains.sls": ((r"\A", "include: [metalk8s.node.rocky-linux-grains]\n"),),
    "metalk8s/roles/etcd/files/manifest.yaml.j2": (
        (r"^ +readinessProbe:\n(?: {8}.*\n)+", ""),
        (r"/readyz", '"/health?serializable=false"'),
        (r"/livez", '"/health?exclude=NOSPACE&serializable=true"'),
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
        (
            r"^roster: .*\n",
            r"\g<0>roster_defaults: {minion_opts: {use_superseded: [module.run]}}\n",
        ),
        (r"^minimum_auth_version: .*\n", ""),
    ),
    "minion": ((_FEATURES, ""),),
    # The library comes first, so that Salt 3006 loads the real plugins and not their stand-ins.
    "local-minion": (
        (r"^(    - @ARCHIVE@/salt\n)    - .*\n", rf"    - {LIBRARY}\n\1"),
        (r"^  base: .*\n", ""),
        (r"\Z", "grains: {os: CentOS}\n"),
    ),
}


def write_library(salt: Path, target: Path) -> None:
    """Create ``target`` with the plugins and library from ``salt``, and the scripts to run them."""
    shutil.copytree(SOURCES / "library", target)
    for name in _LIBRARY_DIRECTORIES:
        shutil.copytree(salt / name, target / name)


def overlay(tree: Path, library: Path) -> None:
    """Modify ``tree``, the imitation of 134. ``library`` is the result of ``write_library``."""
    shutil.rmtree(tree / "metalk8s/image-cache")
    shutil.rmtree(tree / "metalk8s/orchestrate/upgrade")
    (tree / "metalk8s/node/cleanup-rocky-grains.sls").unlink()
    shutil.copytree(SOURCES / "salt", tree, dirs_exist_ok=True)
    patch_deployment(tree)
    patch_files(tree, _ROLE_PATCHES)

    entries = tarball.walk_tree(library, ".", lambda path: "__pycache__" not in path)
    tarball.write(tree / _LIBRARY_ARCHIVE, entries)


def patch_deployment(tree: Path) -> None:
    """Give the orchestrations and ``defaults.yaml`` in ``tree`` the content that 133 has."""
    patch_files(tree, _DEPLOYMENT_PATCHES)
    first_ssh_state = (r"^(?=Set grains ssh:)", (SOURCES / "install_python.sls").read_text() + "\n")
    patch_files(tree, {_DEPLOY_NODE: (first_ssh_state,)})


def patch_files(tree: Path, patches: Mapping[str, tuple[tuple[str, str], ...]]) -> None:
    """Replace regular expressions in files. Raise ``LabError`` unless each matches exactly once."""
    for name, replacements in patches.items():
        (tree / name).write_text(_patch(name, (tree / name).read_text(), replacements))


def patch_template(filename: str, text: str) -> str:
    """Return the text of a template from lab/files as Salt 3002 needs it."""
    return _patch(filename, text, _TEMPLATE_PATCHES.get(filename, ()))


def _patch(name: str, text: str, patches: tuple[tuple[str, str], ...]) -> str:
    for pattern, replacement in patches:
        text, count = re.subn(pattern, replacement, text, flags=re.MULTILINE)
        if count != 1:
            raise LabError(f"cannot patch {name} for MetalK8s 133: {count} matches of {pattern!r}")
    return text
