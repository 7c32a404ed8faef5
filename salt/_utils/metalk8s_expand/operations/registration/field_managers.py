"""Tell from a Node's ``managedFields`` what an operator has set, and what an agent may maintain.

Agents cannot be listed, because a client's default name as a field manager is that of its program.
So the operators' clients are recognized, and any other manager may be an agent.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.kubernetes.metadata import FIELD_MANAGER, get_metadata
from metalk8s_expand.platform.kubernetes.types import ManagedFieldsEntry, NodeObject

# kubectl appends its subcommand, as in "kubectl-label".
KUBECTL_PREFIX = "kubectl"
# Every browser has this name, and so has MetalK8s's UI.
BROWSER = "Mozilla"
# Beyond ten managers, the API server merges the oldest ones under this name, whoever they are.
MERGED_MANAGERS = "ancient-changes"
NODE_CONTROLLER = "kube-controller-manager"


def find_agent_labels(node_obj: NodeObject) -> set[str]:
    """Return the keys of the labels that have a manager, but no operator among their managers.

    A label has no manager only if it predates that record, or the record was cleared. Nothing then
    suggests an agent.
    """
    operators = _find_operators(node_obj)
    by_operators: set[str] = set()
    by_others: set[str] = set()
    for entry in _list_entries(node_obj):
        keys = by_operators if entry.get("manager") in operators else by_others
        keys.update(_list_label_keys(entry))
    return by_others - by_operators


def has_agent_written_taints(node_obj: NodeObject) -> bool:
    """Return whether the last change to the Node's taints may be an agent's.

    The taints are one atomic list, which its last writer manages as a whole. The node controller
    writes it on every Node, so its name says nothing about the taints that are not its own.
    """
    known = {NODE_CONTROLLER, *_find_operators(node_obj)}
    return any(
        "f:taints" in entry.get("fieldsV1", {}).get("f:spec", {})
        and entry.get("manager") not in known
        for entry in _list_entries(node_obj)
    )


def _find_operators(node_obj: NodeObject) -> set[str]:
    """Return the managers that act for an operator.

    That includes any tool that has given the Node a role. The version label is no such sign,
    because an upgrade writes it with the default name of all Python clients.
    """
    operators = {FIELD_MANAGER, BROWSER}
    for entry in _list_entries(node_obj):
        manager = entry.get("manager") or ""
        has_set_role = any(map(roles.is_core_role_key, _list_label_keys(entry)))
        if manager.startswith(KUBECTL_PREFIX) or (has_set_role and manager != MERGED_MANAGERS):
            operators.add(manager)
    return operators


def _list_entries(node_obj: NodeObject) -> Sequence[ManagedFieldsEntry]:
    return get_metadata(node_obj).get("managedFields") or ()


def _list_label_keys(entry: ManagedFieldsEntry) -> Collection[str]:
    fields = entry.get("fieldsV1", {}).get("f:metadata", {}).get("f:labels", {})
    return [key.removeprefix("f:") for key in fields if key.startswith("f:")]
