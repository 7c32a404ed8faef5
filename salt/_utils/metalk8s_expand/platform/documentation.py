"""Locate the documentation that is installed on this master."""

from __future__ import annotations

import re
from glob import glob

# The installer unpacks each release archive into a VERSION-DIGEST directory under this one.
ARCHIVE_DIRECTORY = "/etc/salt/metalk8s-expand"


def locate_document(name: str) -> str:
    """Return where a file such as "docs/etcd.md" is installed, or else ``name``.

    Only a release archive includes the documentation. During an upgrade there are two, and the
    newer one documents the command that the operator will run next.
    """
    paths = glob(f"{ARCHIVE_DIRECTORY}/*/{name}")
    return max(paths, key=_parse_archive_version, default=name)


def _parse_archive_version(path: str) -> list[int]:
    directory = path.removeprefix(f"{ARCHIVE_DIRECTORY}/").partition("/")[0]
    version = directory.rpartition("-")[0]
    return [int(number) for number in re.findall(r"\d+", version)]
