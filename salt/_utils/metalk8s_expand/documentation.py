"""Locate the documentation that is installed on this master."""

from __future__ import annotations

import re
from glob import glob

# The installer unpacks each release archive into a VERSION-DIGEST directory under this one.
ARCHIVE_DIRECTORY = "/etc/salt/metalk8s-expand"


def locate_document(name: str) -> str:
    """Return the path of a documentation file on this master, for use in a hint.

    Only the archive installer ships the documentation. For other installations, return ``name``,
    which is the path in the source repository. During an upgrade two archives are present, and the
    newer one wins, because it documents the command that the operator will run next.
    """
    paths = glob(f"{ARCHIVE_DIRECTORY}/*/{name}")
    return max(paths, key=_parse_archive_version, default=name)


def _parse_archive_version(path: str) -> list[int]:
    """Return the version numbers of the archive that contains this path."""
    directory = path.removeprefix(f"{ARCHIVE_DIRECTORY}/").partition("/")[0]
    version = directory.rpartition("-")[0]
    return [int(number) for number in re.findall(r"\d+", version)]
