"""Preserve the settings that an operator added to the generated configuration file.

The installer generates a file in master.d (``paths.CONFIG_FILE``). When --overwrite replaces an
edited version of it, the added settings move to a separate file (``paths.OPERATOR_SETTINGS_FILE``).

The host may have no YAML parser, so files are split into top-level sections by indentation. They
are decoded as Latin-1, which maps each byte to one character and so preserves text in any encoding.
"""

import codecs
import json
import re
from typing import Dict, List, Optional

from . import paths, reactor
from .config_file import TREE_OPTION, render_saltenv
from .errors import ExitCode, InstallError
from .host import Host
from .master import Master, Roots, preview_config, read_option, read_roots
from .output import decode_printable, format_list

MAX_QUOTED_LINE_LENGTH = 80

# A plain or quoted YAML key at the start of a line.
_TOP_LEVEL_KEY = re.compile(
    r"(?P<quote>['\"]?)(?P<key>[^\s'\"#{}\[\]:,&*!|>%@`-][^'\"#]*?)(?P=quote)\s*:(?:\s|$)"
)
# Directories that belong to this project or to MetalK8s, not to the operator.
_MANAGED_PREFIXES = (paths.INSTALL_DIR + "/", paths.PILLAR_DIR, "/srv/scality/")


def extract_operator_settings(host: Host, master: Master) -> bytes:
    """Return the new content of the master.d file that preserves an operator's custom settings.

    The result is the current content of that file (``paths.OPERATOR_SETTINGS_FILE``), plus the
    settings that the operator added to the installer's generated file. It is empty if the operator
    added none. Raise InstallError if the two files set the same option differently.
    """
    sections = _split_sections(host, paths.CONFIG_FILE)
    sections.pop(TREE_OPTION, None)
    sections = {key: text for key, text in sections.items() if not reactor.is_generated(text)}
    with preview_config(host, {}) as config_dir:
        other_pillar_roots = read_roots(host, "pillar_roots", config_dir)

    # The installer writes these options too, so keep only the operator's entries.
    shared_sections = {
        "file_roots": _render_added_roots(host, "file_roots", master.file_roots),
        "pillar_roots": _render_added_roots(host, "pillar_roots", other_pillar_roots),
        "runner_dirs": _render_added_runner_dirs(host),
    }
    for option, section in shared_sections.items():
        sections.pop(option, None)
        if section:
            sections[option] = section

    existing = _split_sections(host, paths.OPERATOR_SETTINGS_FILE)
    conflicts = [
        key for key in sorted(sections) if key in existing and existing[key] != sections[key]
    ]
    if conflicts:
        raise InstallError(
            ExitCode.CONFLICT,
            f"{paths.OPERATOR_SETTINGS_FILE} and {paths.CONFIG_FILE} both set"
            f" {format_list(conflicts)}: keep the correct value in the first file only; nothing was"
            " changed",
        )
    if not sections:
        return b""
    merged = {**existing, **sections}
    return "".join(merged.values()).encode("latin-1")


def _render_added_roots(host: Host, option: str, other_roots: Roots) -> Optional[str]:
    """Return, as YAML, the directories that an operator added to the generated master.d file.

    ``option`` is ``file_roots`` or ``pillar_roots``, and ``other_roots`` is the value that the
    option has without the generated file. Return None if the operator added no directory.
    """
    lines: List[str] = []
    for saltenv, directories in sorted(read_roots(host, option).items()):
        added = [
            directory
            for directory in directories
            if directory not in other_roots.get(saltenv, [])
            and not directory.startswith(_MANAGED_PREFIXES)
        ]
        if added:
            lines += render_saltenv(saltenv, added)
    if not lines:
        return None
    return "\n".join([option + ":", *lines]) + "\n"


def _render_added_runner_dirs(host: Host) -> Optional[str]:
    """Return, as YAML, the ``runner_dirs`` that an operator added to the generated master.d file.

    Return None if the operator added none.
    """
    with preview_config(host, {}) as config_dir:
        other_directories = read_option(host, "runner_dirs", config_dir) or []
    added = [
        directory
        for directory in read_option(host, "runner_dirs") or []
        if directory not in other_directories and not directory.startswith(paths.INSTALL_DIR + "/")
    ]
    if not added:
        return None
    return f"runner_dirs: {json.dumps(added)}\n"


def _split_sections(host: Host, path: str) -> Dict[str, str]:
    """Return the text of each top-level key in a YAML file, including the comments above it."""
    data = host.read_bytes(path) or b""
    text = data.replace(codecs.BOM_UTF8, b"", 1).decode("latin-1")

    sections: Dict[str, str] = {}
    current_key = None
    comments = ""
    for bare_line in text.rstrip("\n").split("\n"):
        line = bare_line + "\n"
        match = _TOP_LEVEL_KEY.match(line)
        if match and match.group("key") not in sections:
            current_key = match.group("key")
            sections[current_key] = comments + line
        elif line.startswith("#") or not line.strip():
            comments += line
            continue
        elif current_key and line.startswith((" ", "-")):
            sections[current_key] += comments + line
        elif not line.startswith("---"):
            excerpt = decode_printable(line.strip().encode("latin-1"))[:MAX_QUOTED_LINE_LENGTH]
            raise InstallError(
                ExitCode.CONFLICT,
                f"cannot split {path} into separate settings at {excerpt}: move your settings to "
                f"another file in {paths.MASTER_D}; nothing was changed",
            )
        comments = ""
    return sections
