"""Check that a node's version has its optional roles. MetalK8s ignores a role that it lacks."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.clients.salt import saltenv
from metalk8s_expand.clients.salt.file_server import FileServer
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.spec import NodeSpec


def find_role_blockers(files: FileServer, nodes: Sequence[NodeSpec]) -> dict[str, str]:
    """Return by node why it cannot have its declared roles."""
    reasons = {}
    for node in nodes:
        name = saltenv.format_saltenv(node.version)
        missing = [
            role
            for role in node.roles
            if role in roles.OPTIONAL and not files.has(f"metalk8s.roles.{role}", name)
        ]
        # A saltenv that cannot deploy at all has its own refusal, which is the better advice.
        if missing and files.has(saltenv.ORCHESTRATION, name):
            remedy = "remove it from" if len(missing) < len(node.roles) else "write node as"
            reasons[node.name] = (
                f"{node.name} is declared with the role {', '.join(missing)}, which the saltenv"
                f" {name} does not have: {remedy} the node's roles, or first upgrade the cluster"
                " to a version of MetalK8s that has it"
            )
    return reasons
