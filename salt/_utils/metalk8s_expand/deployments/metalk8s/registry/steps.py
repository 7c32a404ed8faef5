"""Take a node out of MetalK8s's container image registry while its registry agent still runs.

When a Node loses the registry role's label, the registry operator deletes the node's archives (its
NodeSolutionArchive objects). Only the agent Pod on that node removes their finalizers, so they
would stay forever once the node is drained or wiped.
"""

from __future__ import annotations

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.metalk8s.registry.api import list_agents, list_archives
from metalk8s_expand.deployments.metalk8s.registry.rules import (
    can_agent_run,
    describe_orphaned_archives,
    format_cleanup_commands,
)
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.platform.clock import Wait, wait_until
from metalk8s_expand.platform.kubernetes.metadata import get_labels, get_uid
from metalk8s_expand.runs.output.step_messages import NOTHING_TO_DO
from metalk8s_expand.runs.steps import StepName

POLL_INTERVAL_S = 2.0


def leave_registry(removal: Removal) -> str:
    """Remove the Node's registry role label, and wait until its NodeSolutionArchives are gone.

    If the registry's agent cannot run on the node, they stay, and the report gets a note on how to
    delete them. Return a summary for the report.
    """
    outcomes = []
    if _remove_label(removal):
        outcomes.append("label removed")
    _wait_for_agent(removal)
    archives = list_archives(removal.run.cluster.kube, removal.name)
    if archives:
        note = describe_orphaned_archives(removal.name, archives)
        # The plan has the same warning if the node was already down.
        if note not in removal.notes:
            removal.notes.append(note)
        outcomes.append("archives left")
    elif archives is not None and removal.inventory.archives:
        outcomes.append("archives released")
    return "; ".join(outcomes) or NOTHING_TO_DO


def _remove_label(removal: Removal) -> bool:
    """Remove the registry role's label from the Node. Return whether it had the label."""
    kube = removal.run.cluster.kube
    label = roles.format_label_key(roles.REGISTRY)
    node = kube.node(removal.name)
    if node is None or label not in get_labels(node):
        return False
    removal.run.lock.check()
    patch = {"metadata": {"uid": get_uid(node), "labels": {label: None}}}
    return kube.merge_patch_node(removal.name, patch) is not None


def _wait_for_agent(removal: Removal) -> None:
    """Wait until the node's NodeSolutionArchives are gone, or its registry agent cannot run."""
    kube = removal.run.cluster.kube
    name = removal.name
    host_is_gone = removal.plan.host_abandoned or removal.inventory.is_blank

    def find_remaining() -> list[str]:
        removal.report_wait(
            StepName.LEAVE_REGISTRY, "waiting for the registry agent to release its archives"
        )
        if not can_agent_run(kube.node(name), host_is_gone):
            return []
        archives = list_archives(kube, name)
        if archives is None:
            # RBAC forbids listing the archives, so watch the agent's Pod instead. The registry
            # operator deletes it once the archives are gone.
            return [f"Pod {pod} still runs" for pod in list_agents(kube, name)]
        return [f"NodeSolutionArchive {archive} still exists" for archive in archives]

    hint = "check the registry operator and the node's agent, then run the same command again"
    if removal.inventory.archives:
        cleanup = format_cleanup_commands(removal.inventory.archives)
        hint += f"; to delete the archives without the agent, on the bootstrap node: {cleanup}"
    wait = Wait(
        "the registry agent to release the node's archives",
        removal.options.drain_timeout_s,
        interval=POLL_INTERVAL_S,
        node=name,
        code="registry-archives-not-released",
        hint=hint,
        log="the Pods of the namespace metalk8s-registry",
    )
    wait_until(wait, find_remaining, removal.run.clock)
