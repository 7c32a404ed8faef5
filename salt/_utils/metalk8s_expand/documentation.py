"""Locate the documentation that is installed on this master."""

from __future__ import annotations

import re
from glob import glob

# Where the installer lays out the archives of this project.
ARCHIVE_DIRECTORY = "/etc/salt/metalk8s-expand"


def locate_document(name: str) -> str:
    """Return where a file of the documentation is on this master, for a remedy.

    ``install`` lays out the documentation with the archive. Other installations have none, so the
    name is that of the project's source. During an upgrade there are two archives; the page of the
    newer one is that of the command that the operator types next.
    """

    def version(path: str) -> list[int]:
        # The directory of an archive is VERSION-DIGEST.
        directory = path[len(ARCHIVE_DIRECTORY) + 1 :].partition("/")[0]
        return [int(number) for number in re.findall(r"\d+", directory.rpartition("-")[0])]

    return max(glob(f"{ARCHIVE_DIRECTORY}/*/{name}"), key=version, default=name)
