"""Tell whether a Node is cordoned, and by whom."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import FIELD_MANAGER, get_mapping
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]
CORDON_ANNOTATION = "metalk8s-expand.scality.com/cordoned"

# The manager of fields that Python's Kubernetes client writes, which MetalK8s's states use.
METALK8S_MANAGER = "OpenAPI-Generator"


def is_cordoned_by_us(observed: NodeObject) -> bool:
    """Return whether our registration cordoned the Node; a cordon of an operator is not ours.

    Our mark alone is not proof: an operator may have uncordoned the Node and cordoned it later for
    another reason. The API server records the manager of each field, so the cordon is ours if
    managedFields names no other manager of it.
    """
    others = set(_cordoned_by(observed)) - {FIELD_MANAGER}
    return is_cordoned(observed) and has_our_cordon_mark(observed) and not others


def is_cordoned_by_deployment(observed: NodeObject) -> bool:
    """Return whether a deployment cordoned the Node: our registration, or MetalK8s's states."""
    others = set(_cordoned_by(observed)) - {FIELD_MANAGER}
    return is_cordoned_by_us(observed) or (is_cordoned(observed) and others == {METALK8S_MANAGER})


def describe_external_cordon(observed: NodeObject) -> str:
    """Return in words who cordoned the Node, and when.

    The text is empty if the Node is schedulable or our registration cordoned it.
    """
    if not is_cordoned(observed) or is_cordoned_by_us(observed):
        return ""
    others = []
    for manager, moment in sorted(_cordoned_by(observed).items()):
        if manager in ("", FIELD_MANAGER):
            continue
        client = f"the client {manager}"
        if manager == METALK8S_MANAGER:
            client = "MetalK8s's deployment"
        elif manager.partition("-")[0] == "kubectl":
            # Some versions and commands of kubectl add the command to the name.
            client = manager.replace("-", " ")
        others.append(client + (f" at {moment}" if moment else ""))
    return " and ".join(others) or "another client"


def is_cordoned(observed: NodeObject) -> bool:
    """Return whether the Node takes no new Pods."""
    return get_mapping(observed, "spec").get("unschedulable") is True


def has_our_cordon_mark(observed: NodeObject) -> bool:
    """Return whether the Node has the mark of our cordon; an operator may have uncordoned it."""
    return (
        get_mapping(get_mapping(observed, "metadata"), "annotations").get(CORDON_ANNOTATION)
        == "true"
    )


def _cordoned_by(observed: NodeObject) -> dict[str, str]:
    """Return the managers of the cordon, and when each last wrote.

    One manager may have several entries in managedFields.
    """
    managers = {}
    for entry in get_mapping(observed, "metadata").get("managedFields") or ():
        if "f:unschedulable" in get_mapping(get_mapping(entry, "fieldsV1"), "f:spec"):
            managers[sanitize(entry.get("manager") or "")] = sanitize(entry.get("time") or "")
    return managers
