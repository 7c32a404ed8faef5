"""Locate the documentation that is installed on this master."""

from __future__ import annotations

import re
from glob import glob

# The installer unpacks each release archive into a VERSION-DIGEST directory under this one.
ARCHIVE_DIRECTORY = "/etc/salt/metalk8s-expand"


def locate_document(name: str) -> str:
    """Return the path of a documentation file on this master, for use in error messages.

    ``name`` is the file's path in the source repository, such as "docs/etcd.md". Only
    installations from a release archive include the documentation; on other masters, ``name`` is
    returned unchanged. During an upgrade of this extension two archives are present. The newer one
    is used, because it documents the command that the operator will run next.
    """
    paths = glob(f"{ARCHIVE_DIRECTORY}/*/{name}")
    return max(paths, key=_parse_archive_version, default=name)


def _parse_archive_version(path: str) -> list[int]:
    """Return the version of the unpacked release archive that contains a path, as ``[0, 2, 1]``."""
    directory = path.removeprefix(f"{ARCHIVE_DIRECTORY}/").partition("/")[0]
    version = directory.rpartition("-")[0]
    return [int(number) for number in re.findall(r"\d+", version)]
