"""Choose the hint for a failed installation on a host from the cause that the host diagnosed."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from metalk8s_expand.deployments.standalone import minion_script
from metalk8s_expand.platform.hints import Command, Hint

# The templates of each hint's text, and of the command that ends it, if any.
_HINTS: Mapping[str, tuple[str, str]] = {
    minion_script.DISK_FULL: (
        "free space in {subject} on {host}, or enlarge that file system; to see what uses the"
        " space, run as root there: ",
        "du -xh --max-depth=2 {subject} | sort -h | tail",
    ),
    minion_script.NO_INODES: (
        "delete files in {subject} on {host}, or enlarge that file system; to see where most files"
        " are, run as root there: ",
        "du -x --inodes --max-depth=2 {subject} | sort -n | tail",
    ),
    minion_script.READ_ONLY: (
        "if the kernel log of {host} shows disk errors, repair the file system; otherwise remove"
        " the option ro from /etc/fstab and run as root there: ",
        "mount -o remount,rw {subject}",
    ),
    minion_script.STORE_UNREACHABLE: (
        "check that the artifact store is running and that no firewall blocks it; to test it, run"
        " on {host}: ",
        "curl --noproxy '*' --head {subject}",
    ),
    minion_script.FILE_NOT_SERVED: (
        "make the artifact store serve this file; to test it, run on {host}: ",
        "curl --noproxy '*' --head {subject}",
    ),
    minion_script.WRONG_CONTENT: (
        "restore the original file in the artifact store; if you replaced it on purpose, update its"
        " checksum in the pillar",
        "",
    ),
    minion_script.NOT_ROOT: ("set ssh:sudo to true, or ssh:user to root, in the pillar", ""),
    minion_script.MINION_NOT_STARTED: (
        "to see why the minion does not start, run as root on {host}: ",
        "journalctl --unit salt-minion --lines 30",
    ),
}


def format_hint(cause: str, subject: str, host: str = "the node") -> Hint | None:
    """Return the hint for the cause and subject of an InstallError, or None if there is none."""
    if cause not in _HINTS:
        return None
    text, command = (part.format(subject=shlex.quote(subject), host=host) for part in _HINTS[cause])
    return Hint(text, Command(command)) if command else Hint(text)
