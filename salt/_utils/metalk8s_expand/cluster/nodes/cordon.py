"""Determine whether a Node is cordoned, and by whom."""

from __future__ import annotations

from metalk8s_expand.platform.kubernetes.objects import (
    FIELD_MANAGER,
    NodeObject,
    get_annotations,
    get_metadata,
    is_cordon_manager,
)
from metalk8s_expand.platform.sanitize import sanitize

# Marks a Node that this project has cordoned.
CORDON_ANNOTATION = "metalk8s-expand.scality.com/cordoned"
# It has this value instead of "true" if a run also answers for the cordon that its deployment sets.
# The run could only become that field's manager by uncordoning the Node first.
UNTIL_VERIFIED = "until-verified"
# Marks a Node that this project has deployed, until the Pod test no longer keeps it out of service.
POD_TEST_ANNOTATION = "metalk8s-expand.scality.com/probe-pending"
# Its value changes from "true" to this when the node fails the test.
POD_TEST_FAILED = "failed"
# Kubernetes adds this taint to a cordoned Node.
CORDON_TAINT = "node.kubernetes.io/unschedulable"
# The default field manager of the Python Kubernetes client, which MetalK8s's states use.
METALK8S_MANAGER = "OpenAPI-Generator"


def is_cordoned(node_obj: NodeObject) -> bool:
    return (node_obj.get("spec") or {}).get("unschedulable") is True


def has_our_cordon_mark(node_obj: NodeObject) -> bool:
    """Return whether the Node has the annotation that this project sets when it cordons a Node.

    The Node may be schedulable anyway, because ``kubectl uncordon`` does not remove the annotation.
    """
    return get_annotations(node_obj).get(CORDON_ANNOTATION) in ("true", UNTIL_VERIFIED)


def has_claimed_cordon(node_obj: NodeObject) -> bool:
    """Return whether a run has yet to verify the Node and to remove its deployment's cordon."""
    return get_annotations(node_obj).get(CORDON_ANNOTATION) == UNTIL_VERIFIED


def awaits_pod_test(node_obj: NodeObject) -> bool:
    """Return whether the Pod test of the Node's last deployment has failed or has yet to run."""
    return get_annotations(node_obj).get(POD_TEST_ANNOTATION) in ("true", POD_TEST_FAILED)


def has_failed_pod_test(node_obj: NodeObject) -> bool:
    """Return whether the Node has failed the Pod test, and has not been released since."""
    return get_annotations(node_obj).get(POD_TEST_ANNOTATION) == POD_TEST_FAILED


def is_cordoned_by_us(node_obj: NodeObject) -> bool:
    """Return whether the Node's current cordon was set by this project, or on its behalf.

    The annotation alone is no proof: an operator may have uncordoned the Node and cordoned it again
    for another reason. The API server records who manages each field, so the cordon is ours only if
    managedFields lists no other manager for ``spec.unschedulable``.
    """
    if not is_cordoned(node_obj) or not has_our_cordon_mark(node_obj):
        return False
    delegates = {METALK8S_MANAGER} if has_claimed_cordon(node_obj) else set()
    return _find_other_managers(node_obj).keys() <= delegates


def is_cordoned_by_deployment(node_obj: NodeObject) -> bool:
    """Return whether this project or MetalK8s's deployment states cordoned the Node."""
    if is_cordoned_by_us(node_obj):
        return True
    return is_cordoned(node_obj) and set(_find_other_managers(node_obj)) == {METALK8S_MANAGER}


def describe_external_cordon(node_obj: NodeObject) -> str | None:
    """Say who cordoned the Node and when, for example "kubectl cordon at 2026-01-01T00:00:00Z".

    Return None if the Node is schedulable or this project cordoned it.
    """
    if not is_cordoned(node_obj) or is_cordoned_by_us(node_obj):
        return None
    descriptions = [
        _describe_manager(manager) + (f" at {timestamp}" if timestamp else "")
        for manager, timestamp in sorted(_find_other_managers(node_obj).items())
        if manager
    ]
    return " and ".join(descriptions) or "another client"


def _describe_manager(manager: str) -> str:
    if manager == METALK8S_MANAGER:
        return "MetalK8s's deployment"
    if manager.partition("-")[0] == "kubectl":
        # Some versions and commands of kubectl append the subcommand, as in "kubectl-cordon".
        return manager.replace("-", " ")
    return f"the client {manager}"


def _find_other_managers(node_obj: NodeObject) -> dict[str, str]:
    """Map each manager of ``spec.unschedulable``, except this project, to its last write."""
    managers = {}
    for entry in get_metadata(node_obj).get("managedFields") or ():
        manager = sanitize(entry.get("manager") or "")
        if is_cordon_manager(entry) and manager != FIELD_MANAGER:
            managers[manager] = sanitize(entry.get("time") or "")
    return managers
