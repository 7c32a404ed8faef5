"""Check that the minions an expansion depends on respond."""

from __future__ import annotations

from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.salt.minions import find_unreachable_minions, find_unresponsive_minions
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ExpandError, UnreachableError
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.nodes import termination
from metalk8s_expand.preflight.cluster_checks import SHOWN, format_minion_hints


def check_ca_minion(
    world: ClusterContext, declared: Settings, plan: Plan
) -> UnreachableError | None:
    """Return the error of a plan that deploys nodes while the CA's minion does not answer."""
    signer = declared.ca_minion
    if not signer or not plan.deploying:
        return None
    reasons = find_unreachable_minions(world.minions(), [signer])
    if not reasons:
        return None
    return UnreachableError(
        "a new node gets its certificates from the minion of the CA's node, which is not reached,"
        " so nothing was started",
        problems=[f"minion {signer}: {reason}" for reason in reasons.values()],
        hint="; ".join(format_minion_hints(declared.nodes, [signer])),
    )


def describe_unresponsive_minions(
    world: ClusterContext, declared: Settings, plan: Plan
) -> list[str]:
    """Return a note that names the silent minions, with the time that they cost.

    The minions of the plan's own nodes do not count.
    """
    if not plan.deploying:
        return []
    minions, planned = world.minions(), {item.node.name for item in plan.nodes}
    try:
        silent = find_unresponsive_minions(minions, sorted(minions.accepted() - planned))
        existing = world.kube.nodes() if silent else []
    except ExpandError as error:
        return [f"whether all minions answer is unknown: {error.message}"]
    if not silent:
        return []
    price = ""
    if list_metalk8s_deployments(world, plan):
        # The time that Salt waits for an answer, and then for a sign that the job still runs.
        waited = sum(int(world.opts.get(key) or 0) for key in ("timeout", "gather_job_timeout"))
        price = f", but MetalK8s waits {waited} s or more for them with each node that it deploys"
    terminating = {get_name(item): item for item in existing if termination.is_terminating(item)}
    remedies = [
        *format_minion_hints(declared.nodes, [name for name in silent if name not in terminating]),
        *(
            termination.explain(terminating[name], declared.nodes.get(name))
            for name in silent[:SHOWN]
            if name in terminating
        ),
        "delete the key of a host that is gone: salt-key --delete NAME",
    ]
    return [
        f"these minions do not answer, which does not stop the run{price}:"
        f" {format_first_names(silent)};"
        f" {'; '.join(remedies)}"
    ]


def list_metalk8s_deployments(world: ClusterContext, plan: Plan) -> list[str]:
    """Return the nodes that the plan deploys with MetalK8s's own tree."""
    names = plan.deploying
    return [
        item.node.name
        for item in plan.nodes
        if item.node.name in names and world.is_of_metalk8s(item.node.version)
    ]
