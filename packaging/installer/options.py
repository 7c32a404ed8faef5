"""The command-line options that installing and uninstalling share."""

from typing import NamedTuple, Optional


class Options(NamedTuple):
    """Parsed command-line options."""

    # --check: print what would be done, and change nothing.
    dry_run: bool
    # --overwrite: back up and replace files that were modified outside the installer.
    overwrite: bool
    # --timeout: how long to wait for a restarted container.
    restart_timeout_s: int
    # --reactor or --no-reactor. None keeps the installed setting.
    reactor: Optional[bool]
