"""Generate the master configuration file that adds the extension to MetalK8s's saltenvs."""

import json
from typing import List, Optional, Sequence

from . import paths, reactor
from .archive import Archive
from .errors import ExitCode, InstallError
from .host import Host
from .master import Master, choose_salt_tree, has_salt_3002, preview_config, read_roots
from .output import format_list

# The master option through which the plugins for Salt 3002 find the installed archive.
TREE_OPTION = "metalk8s_expand_tree"
# Any change to the generated text, including this comment, restarts the master.
HEADER = (
    "# metalk8s-expand's ./install writes this file. Run it again after an archive of MetalK8s",
    "# was added. Salt adds these directories to those of the other files.",
)


def check_file_roots(master: Master) -> None:
    """Raise InstallError if the extension cannot be added to the master's ``file_roots``.

    That is the case if there is no saltenv of a supported MetalK8s version, or if a configuration
    file other than the installer's already lists the installation directory.
    """
    if not master.list_supported_saltenvs():
        saltenvs = ", ".join(sorted(master.file_roots)) or "none"
        raise InstallError(
            ExitCode.REQUIREMENTS_NOT_MET,
            f"the master's file_roots have no saltenv metalk8s-{master.min_major} or newer, "
            f"only {saltenvs}: nothing was changed",
        )

    conflicts = []
    for saltenv, directories in sorted(master.file_roots.items()):
        for directory in directories:
            if (directory + "/").startswith(paths.INSTALL_DIR + "/"):
                conflicts.append(f"{directory} in saltenv {saltenv}")
    if conflicts:
        raise InstallError(
            ExitCode.CONFLICT,
            f"a file other than {paths.CONFIG_FILE} lists {format_list(conflicts)}: remove the "
            f"entry from the files in {paths.MASTER_D}; nothing was changed",
        )


def render_config(
    archive: Archive, master: Master, reactor_setup: Optional[reactor.Setup]
) -> bytes:
    """Return the content of the file in master.d that makes the Salt master load the extension.

    It adds the extension's directories to ``file_roots``, ``pillar_roots`` and ``runner_dirs``.
    If a saltenv gets the plugins for Salt 3002, it also tells them where the archive is installed.
    """
    saltenvs = master.list_supported_saltenvs()
    pillar_guard = paths.get_tree_path(archive.tree_name, paths.PILLAR_GUARD)
    api_runners = paths.get_tree_path(archive.tree_name, paths.API_RUNNERS)

    lines = list(HEADER)
    if reactor_setup:
        lines.append(reactor.MARKER)
    lines.append("file_roots:")
    for saltenv in saltenvs:
        salt_tree = paths.get_tree_path(archive.tree_name, choose_salt_tree(saltenv))
        lines += render_saltenv(saltenv, [salt_tree])
    lines.append("pillar_roots:")
    lines += render_saltenv("base", [pillar_guard, paths.PILLAR_DIR, paths.PILLAR_LINK])
    lines.append("runner_dirs:")
    lines.append(f"  - {json.dumps(api_runners)}")
    if any(has_salt_3002(saltenv) for saltenv in saltenvs):
        lines.append(f"{TREE_OPTION}: {json.dumps(paths.get_tree_path(archive.tree_name))}")
    if reactor_setup:
        lines += reactor.render_options(reactor_setup.added)
    return ("\n".join(lines) + "\n").encode("utf-8")


def render_saltenv(saltenv: str, directories: Sequence[str]) -> List[str]:
    """Return the YAML lines for one saltenv of ``file_roots`` or ``pillar_roots``."""
    # A JSON string is also a valid YAML string.
    lines = [f"  {json.dumps(saltenv)}:"]
    lines += [f"    - {json.dumps(directory)}" for directory in directories]
    return lines


def check_merged_config(
    host: Host,
    archive: Archive,
    master: Master,
    config: bytes,
    operator_settings: bytes,
    reactor_setup: Optional[reactor.Setup],
) -> None:
    """Raise InstallError unless the new master.d files would give the intended options.

    ``config`` is the generated configuration file, and ``operator_settings`` is the file for
    settings that an operator added, or empty. Salt reads both from a temporary copy of its
    configuration. Every saltenv must keep its directories, and those of supported MetalK8s versions
    must list the extension's directory after them.
    """
    new_files = {paths.CONFIG_FILE: config}
    if operator_settings:
        new_files[paths.OPERATOR_SETTINGS_FILE] = operator_settings
    with preview_config(host, new_files) as config_dir:
        merged_roots = read_roots(host, "file_roots", config_dir)
        if reactor_setup:
            reactor.check_merged_options(host, reactor_setup, config_dir)

    supported_saltenvs = master.list_supported_saltenvs()
    for saltenv, directories in sorted(master.file_roots.items()):
        expected = list(directories)
        if saltenv in supported_saltenvs:
            expected.append(paths.get_tree_path(archive.tree_name, choose_salt_tree(saltenv)))
        actual = merged_roots.get(saltenv, [])
        # Ignore directories that an operator added. They come after those of MetalK8s.
        if [directory for directory in actual if directory in expected] != expected:
            raise InstallError(
                ExitCode.CONFLICT,
                f"with {paths.CONFIG_FILE}, Salt would serve saltenv {saltenv} from {actual} "
                f"instead of {expected}: check include and file_roots in {paths.SALT_DIR}/master "
                f"and {paths.MASTER_D}; nothing was changed",
            )
