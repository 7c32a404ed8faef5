"""What to do about dnf's errors, whether they come from the preflight or from a deployment."""

from __future__ import annotations

import re

from metalk8s_expand.platform.messages import Command, Hint

UNAVAILABLE_REPOSITORY = r"metadata for repo(?:sitory)? ['\"](?P<subject>\w[\w.:-]*)"
SKIPPED_REPOSITORIES = "Ignoring repositories"
MISSING_PACKAGE = r"There are no enabled repositories|nothing provides |No match for argument"
# Each entry has a pattern, advice and a command, which may refer to ``host`` and to the pattern's
# groups. The first match applies.
_ADVICE = (
    (
        r"(?:problem with installed|conflicts with file from) package (?P<subject>\w[\w.+:~-]*)",
        "if nothing on {host} needs this package, run as root there",
        Command("dnf remove {subject}"),
    ),
    (
        r"No available modular metadata",
        "copy the module metadata to the mirror, as dnf reposync --download-metadata does, or set"
        " module_hotfixes=1 for that repository; to see its modules, run as root on {host}",
        Command("dnf module list"),
    ),
    # dnf also lists the versions of inactive module streams, which are always filtered out.
    (
        r"filtered out by exclude filtering",
        "remove the exclude, includepkgs or version lock that hides this package; to find it, run"
        " as root on {host}",
        Command(
            "grep -rsE '^ *(exclude|includepkgs)|^!?[^#= ]+-[0-9][^= ]*$' /etc/dnf /etc/yum.repos.d"
        ),
    ),
    (
        r"filtered out by modular filtering",
        "reset the module that hides this package with dnf module reset; to find it, run as root"
        " on {host}",
        Command("dnf module list --enabled"),
    ),
    (
        MISSING_PACKAGE,
        "enable a repository that has this package, such as BaseOS, AppStream or Extras; to list"
        " the repositories, run as root on {host}",
        Command("dnf repolist --all"),
    ),
    (
        r"Unable to find a match: (?P<subject>\w[\w.+:~-]*)",
        "to see whether this package is missing or filtered out, run as root on {host}",
        Command("dnf install --assumeno {subject}"),
    ),
)


def find_hint(output: str, host: str) -> Hint | None:
    """Return the advice for dnf's output on ``host``, or None if the message is unfamiliar."""
    for pattern, advice, command in _ADVICE:
        if match := re.search(pattern, output):
            values = {"host": host, **match.groupdict()}
            return Hint(f"{advice.format_map(values)}: ", Command(command.text.format_map(values)))
    return None
