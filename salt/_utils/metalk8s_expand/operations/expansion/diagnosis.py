"""What planning has found out about a deployed node: its health, and how its roles change."""

from __future__ import annotations

from dataclasses import dataclass

from metalk8s_expand.platform.messages import Problem, Text


@dataclass(frozen=True)
class RoleChange:
    """How a run changes the roles of a deployed node. The defaults change nothing."""

    # The declared roles that are not deployed yet. An interrupted run may have set their labels.
    added: tuple[str, ...] = ()
    # The roles of an unfinished addition that are neither declared any longer nor served.
    reverted: tuple[str, ...] = ()
    # The roles that an earlier run has added and verified before it failed or was interrupted.
    verified: tuple[str, ...] = ()
    # Whether the node needed a deployment before any role was added.
    needed_repair: bool = False

    @property
    def new_roles(self) -> tuple[str, ...]:
        """The roles that a deployment of the node would add or finish."""
        return self.added or self.verified


@dataclass(frozen=True)
class NodeDiagnosis:
    """What is wrong with a node, and what would repair it. The defaults describe a healthy node."""

    # The node's current health problems.
    problems: tuple[Problem, ...] = ()
    # Why the master cannot reach the minion, although the host is up.
    reconnect_reason: Text | None = None
    # Whether the operator passed ``redeploy=True``.
    redeploy: bool = False
    # Why only a new deployment can repair the node.
    deploy_reason: Text | None = None
    # What the operator should do if the problems persist.
    hint: Text | None = None
    # Why the run must reject the node, with the commands that can fix it instead.
    blocker: Problem | None = None
    role_change: RoleChange = RoleChange()
