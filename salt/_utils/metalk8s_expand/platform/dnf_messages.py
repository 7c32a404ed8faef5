"""What to do about dnf's errors, whether they come from the preflight or from a deployment."""

from __future__ import annotations

from metalk8s_expand.platform.failure_rules import FailureRule, diagnose
from metalk8s_expand.platform.messages import Hint

# No rule has this pattern: dnf also prints it for a repository that it goes on to skip.
UNAVAILABLE_REPOSITORY = r"metadata for repo(?:sitory)? ['\"](?P<subject>\w[\w.:-]*)"
SKIPPED_REPOSITORIES = "Ignoring repositories"
MISSING_PACKAGE = r"There are no enabled repositories|nothing provides |No match for argument"

RULES = (
    FailureRule(
        r"(?:problem with installed|conflicts with file from) package (?P<package>\w[\w.+:~-]*)",
        "an installed package conflicts with a new one",
        "if nothing on {host} needs this package, run as root there",
        "dnf remove {package}",
    ),
    FailureRule(
        r"No available modular metadata",
        "a mirror lacks the metadata of modules",
        "copy the module metadata to the mirror, as dnf reposync --download-metadata does; to see"
        " its modules, run as root on {host}",
        "dnf module list",
    ),
    # Before the next rule, because dnf also lists inactive module streams as filtered out.
    FailureRule(
        r"filtered out by exclude filtering",
        "a package is excluded",
        "remove the exclude, includepkgs or version lock that hides this package; to find it, run"
        " as root on {host}",
        "grep -rsE '^ *(exclude|includepkgs)|^!?[^#= ]+-[0-9][^= ]*$' /etc/dnf /etc/yum.repos.d",
    ),
    FailureRule(
        r"filtered out by modular filtering",
        "a module hides a package",
        "reset the module that hides this package; to find it, run as root on {host}",
        "dnf module list --enabled",
    ),
    FailureRule(
        rf"{MISSING_PACKAGE}|Unable to find a match",
        "no repository has a package",
        "enable a repository that has this package, such as BaseOS, AppStream or Extras; to list"
        " them, run as root on {host}",
        "dnf repolist --all",
    ),
)


def find_hint(output: str, host: str) -> Hint | None:
    return next((each.hint for each in diagnose(RULES, output, host=host)), None)
