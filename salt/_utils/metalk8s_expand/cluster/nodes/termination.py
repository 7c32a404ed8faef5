"""Recognize a terminating Node: one that has been deleted but is held back by a finalizer.

A deletion cannot be undone. Such a Node may be Ready, but it disappears as soon as its last
finalizer is removed, so nothing is deployed to it and it is never reported as healthy.
"""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ConflictError, ExpandError
from metalk8s_expand.platform.kubernetes.objects import (
    ApiObject,
    NodeObject,
    get_metadata,
    get_name,
)
from metalk8s_expand.platform.messages import Command, Hint, Notice, build_command, describe_node
from metalk8s_expand.platform.sanitize import sanitize

# The state that the ``status`` command and reports show for such a node.
STATE = "terminating"
# The ``cause`` of an error about a terminating Node.
CAUSE = "node-terminating"
# The arguments of ``kubectl patch`` that remove all finalizers.
CLEAR_FINALIZERS = """--type=merge --patch '{"metadata":{"finalizers":null}}'"""
# The longest qualified name that the API server accepts.
MAX_FINALIZER_LENGTH = 317


def is_terminating(node_obj: ApiObject | None) -> bool:
    """Return whether a Node or another object exists and has a deletion timestamp."""
    return bool(get_metadata(node_obj or {}).get("deletionTimestamp"))


def describe(node_obj: NodeObject) -> Notice:
    finalizers = node_obj["metadata"].get("finalizers") or ()
    names = format_first_names([sanitize(name, MAX_FINALIZER_LENGTH) for name in finalizers])
    message = f"is terminating (finalizers: {names or 'none'})"
    return describe_node("node-terminating", get_name(node_obj), message)


def build_hint(node_obj: NodeObject, declared: NodeSpec | None = None) -> Hint:
    """Say how to finish the deletion, and how to add the node again if it is ``declared``."""
    name = get_name(node_obj)
    if roles.has_role(node_obj, roles.BOOTSTRAP):
        # remove_node rejects this node, and the cluster needs its labels and annotations.
        return Hint(
            "it is the bootstrap node, so create it again once it is gone; save it now,"
            " on its host: ",
            Command(f"kubectl get node {name} --output yaml"),
        )
    hint = Hint("finish its removal: ", build_command("remove_node", name))
    return Hint(hint, "; then add the node again: ", declared.command()) if declared else hint


def explain(node_obj: NodeObject, declared: NodeSpec | None = None) -> Notice:
    return describe(node_obj).extend(": ", build_hint(node_obj, declared))


def ensure_not_terminating(
    node_obj: NodeObject | None, operation: str, declared: NodeSpec | None = None
) -> None:
    """Raise ConflictError if the Node is terminating. ``operation`` is a verb, such as "deploy"."""
    if node_obj is not None and is_terminating(node_obj):
        raise build_error(node_obj, operation, declared)


def build_error(
    node_obj: NodeObject,
    operation: str,
    declared: NodeSpec | None = None,
    problems: Sequence[Notice] = (),
) -> ConflictError:
    return ConflictError(
        f"cannot {operation} the node: {describe(node_obj).text}",
        code="node-terminating",
        node=get_name(node_obj),
        hint=build_hint(node_obj, declared),
        problems=problems,
        retry=False,
        cause=CAUSE,
    )


def is_cause_of(error: ExpandError | None) -> bool:
    return error is not None and error.cause == CAUSE
