"""Decide whether a host's preparation still matches its declaration."""

from __future__ import annotations

from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec


@dataclass(frozen=True)
class Preparation:
    """What a host was prepared for. Its deployment has not started."""

    version: str
    roles: tuple[str, ...]
    address: str
    # Whether it has finished, and the master still accepts the minion key from that time.
    is_complete: bool

    def explain_gap(self, node: NodeSpec) -> str | None:
        """Return why the host has to be prepared again for this declaration, or None."""
        if not self.is_complete:
            return "it is only partly prepared"
        if self.version != node.version:
            return f"it was prepared for version {self.version}"
        if self.address != node.address:
            return f"it was prepared at the address {self.address}"
        if missing := roles.subtract_core_roles(node.roles, self.roles):
            return f"it was not prepared for {', '.join(missing)}"
        return None
