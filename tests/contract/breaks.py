"""The deliberate breaks of the newest release's interface."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase

# Each entry is a line that a failing contract test prints, or a glob of such lines. For example:
# "error_codes drain-timeout", "plan redeploy_*" or "result remove_node .blocked_pods".
# Each needs an upgrade step in the changelog. Empty the list when you record a release.
BREAKS: list[str] = [
    # These only labeled lines of text, and were never in any JSON.
    "error_codes host-key-differs",
    "error_codes host-key-matches",
    "error_codes python-missing",
    # A reboot evicts every Pod.
    "steps budgets",
    "error_codes staying-pods-lost",
    "plan reboot_slow_worker_with_data",
    # The preflight sends no DNS queries of its own, and what it cannot verify is "unknown".
    "error_codes dns-server-unreachable",
    "error_codes os-unverified",
    "error_codes python-unverified",
    # These only said that a node that keeps its host keeps its objects.
    "error_codes discovered-disks-kept",
    "error_codes volumes-unavailable",
    # "status" renders the deployments in its own process, and only with "verbose".
    "error_codes child-process-killed",
    # The node's verification reports a missing subnet.
    "error_codes pod-cidr-exhausted",
    # The plan lists the cleanup of that learner as pending work.
    "error_codes learner-abandoned",
]


def assert_deliberate(found: Iterable[str]) -> None:
    """Fail unless ``BREAKS`` lists each of these differences from the newest release."""
    unlisted = sorted(
        {line for line in found if not any(fnmatchcase(line, entry) for entry in BREAKS)}
    )
    assert not unlisted, "\n".join(
        ["undo these, or list them in tests/contract/breaks.py:", *unlisted]
    )
