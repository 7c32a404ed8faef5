"""The deliberate breaks of the newest release's interface."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase

# Each entry is a line that a failing contract test prints, or a glob of such lines. For example:
# "error_codes drain-timeout", "plan redeploy_*" or "result remove_node .blocked_pods".
# Each needs an upgrade step in the changelog. Empty the list when you record a release.
BREAKS: list[str] = [
    # These plans have gained a drain, or redeploy one node at a time.
    "plan remove_deleted_master_that_is_declared_as_a_worker",
    "plan replace_deleted_worker",
    "plan taint_worker",
    "plan redeploy_two_nodes",
    # Losses are refused or accepted, and no longer warnings.
    "error_codes deployment-drains-nodes",
    "error_codes evicts-pods",
    "error_codes last-registry-node",
    "error_codes pods-unschedulable",
    "error_codes taints-not-kept",
    "error_codes workload-starting",
    # Null no longer selects the default.
    "argument runners/metalk8s_expand.* *=None",
    "argument modules/metalk8s_expand.check_ssh *=None",
    # Only the lab has our roster under MetalK8s's name.
    "function roster/kubernetes.targets",
]


def assert_deliberate(found: Iterable[str]) -> None:
    """Fail unless ``BREAKS`` lists each of these differences from the newest release."""
    unlisted = sorted(
        {line for line in found if not any(fnmatchcase(line, entry) for entry in BREAKS)}
    )
    assert not unlisted, "\n".join(
        ["undo these, or list them in tests/contract/breaks.py:", *unlisted]
    )
