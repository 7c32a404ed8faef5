"""Implement ``health``: show the cluster, check it, and report all its problems together."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from metalk8s_expand.clients import terminal
from metalk8s_expand.clients.kubernetes.leases import watch_heartbeats
from metalk8s_expand.clients.kubernetes.objects import JsonObject, kubeconfig_of
from metalk8s_expand.clients.salt import cache, minions
from metalk8s_expand.clients.salt.pillar import master_node
from metalk8s_expand.cluster import certificates
from metalk8s_expand.cluster import health as cluster_health
from metalk8s_expand.cluster.overview import read_overview
from metalk8s_expand.commands.arguments import ExpandRequest, Names
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.reports import history
from metalk8s_expand.domain import expiry
from metalk8s_expand.domain.declaration.settings import Settings
from metalk8s_expand.domain.node import health as node_health
from metalk8s_expand.domain.node import termination
from metalk8s_expand.domain.node.spec import Node, first_names, name_of
from metalk8s_expand.domain.quorum import Member
from metalk8s_expand.domain.salt import saltenv
from metalk8s_expand.errors import DeployError, command_line
from metalk8s_expand.expansion import planner
from metalk8s_expand.minion import certificates as host_certificates
from metalk8s_expand.preflight import cluster
from metalk8s_expand.reports.status import Overview, Unknown, api_servers_part, render_health

log = logging.getLogger(__name__)

# The number of past runs that are shown with their outcome.
HISTORY = 3


# Why a minion gives no answer, if the master does not reach it.
CONTACT_LOST = (minions.NO_KEY, minions.SILENT)


def health(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Return the overview of the cluster with its warnings, or with the error of all its problems.

    The exit code is that of the error. Raises UnreachableError if the API does not answer.
    """
    settings, names = ExpandRequest.parse(nodes, profiles).resolve(ctx.settings())
    access = ctx.cluster.access()
    watch = watch_heartbeats(access.kube)
    observed = nodes_by_name(ctx)
    overview = read_overview(access, ctx.cluster.leases(), list(observed.values()), ctx.clock.now())
    problems = cluster_health.cluster_health_problems(access, overview.members)
    problems += [
        termination.explain(observed[name], settings.nodes.get(name))
        for name in (observed if names is None else names)
        if termination.is_terminating(observed.get(name))
    ]
    problems += cluster_health.addon_problems(access, observed.values())
    chosen = settings.chosen(names)
    # The bootstrap node is not declared, and its controllers serve all nodes.
    others = cluster_health.restarting_pods(access.kube, {node.name for node in chosen})
    problems += [text for texts in others.values() for text in texts]
    there = deployed_nodes(observed, names)
    running = frozenset(there)
    deployed = [node for node in chosen if node.name in running]
    last = planner.last_deployments(ctx.cluster, [node.name for node in deployed])
    unfinished = planner.unfinished_deployments(ctx.cluster, deployed, observed, last)
    problems += _node_problems(access, chosen, observed, overview.members, unfinished)
    problems += cluster_health.agent_problems(access, there)
    kubelets = cluster_health.kubelet_problems(observed[name] for name in there)
    problems += [text for texts in kubelets.values() for text in texts]
    undeclared = [observed[name] for name in there if name not in settings.nodes]
    problems += [text for item in undeclared for text in node_health.ready_problems(item)]
    problems += _api_server_problems(overview, {node.name for node in chosen})
    answers = certificates_of(ctx, there)
    renewal = _renewal(ctx)
    problems += expiry.problems(answers, settings.certificates, renewal)
    problems += expiry.unknown_problems(answers, renewal)
    # The wait comes last: meanwhile most kubelets have renewed their Leases.
    # The API also shows a dead host as Ready for a while.
    ready = [name for name in there if not node_health.ready_problems(observed[name])]
    problems += watch.wait(ready, ctx.clock).values()
    data = {
        "healthy": not problems,
        "nodes": len(settings.nodes),
        "checked": len(chosen),
        "warnings": expiry.warnings(answers, settings.certificates, renewal),
        "untested": [node_health.UNTESTED, *_describe_unchecked(settings, observed, names)],
        "overview": overview.as_dict(),
        "certificates": certificates.overview(answers),
        "history": history(cache.reports_by_run(ctx.opts), HISTORY),
    }
    if problems:
        error = DeployError(
            "the cluster is not as declared",
            # The health of an etcd member is a problem of etcd and of its node.
            problems=list(dict.fromkeys(problems)),
            hint=_hint(settings, answers, all(node.name in observed for node in chosen)),
            log=cluster_health.LOG,
        )
        with terminal.without_result(ctx.opts):
            log.error("health: %s", error)
        data.update(retcode=error.retcode, error=error.as_dict())
    return ctx.render(render_health, data)


def _node_problems(
    access: cluster_health.ClusterAccess,
    nodes: Sequence[Node],
    observed: Mapping[str, JsonObject],
    members: Sequence[Member] | None,
    unfinished: Mapping[str, str],
) -> list[str]:
    """Return what is wrong on each declared node. The agents are checked for all nodes at once.

    ``unfinished`` has the reasons of unfinished deployments. The next one removes their cordon.
    """
    problems = []
    for node in nodes:
        node_obj = observed.get(node.name)
        if node_obj is None:
            problems.append(f"Node {node.name} is declared and not registered")
            continue
        if termination.is_terminating(node_obj):
            # The caller reports it, and no other advice applies to it.
            continue
        problems += cluster_health.node_health_problems(access, node, members, node_obj)
        if node.name in unfinished:
            command = node.command()
            problems.append(f"Node {node.name}: {unfinished[node.name]}; finish it: {command}")
        else:
            problems += node_health.cordon_problems(node_obj)
    return problems


def _api_server_problems(overview: Overview, checked: Collection[str]) -> list[str]:
    """Return the API servers that serve no clients, apart from those of the ``checked`` nodes."""
    if isinstance(overview.endpoints, Unknown):
        return [f"the state of the API servers is unknown: {overview.endpoints.cause}"]
    others = [
        item
        for item in overview.nodes
        if name_of(item) not in checked
        and node_health.is_deployed(item)
        and node_health.internal_ip(item)
        and not termination.is_terminating(item)
    ]
    return [
        f"the API server of {name} is not an endpoint of the Service kubernetes; see its log:"
        f" {command_line('logs', name)}"
        for name in api_servers_part(others, overview.endpoints)["missing"]
    ]


def _describe_unchecked(
    settings: Settings, observed: Mapping[str, JsonObject], names: Sequence[str] | None
) -> list[str]:
    """Return the nodes that the verdict does not cover."""
    if names is not None:
        skipped = sorted({*settings.nodes, *observed} - set(names))
        return [f"the nodes that were not selected: {first_names(skipped)}"] if skipped else []
    undeployed = [
        name
        for name, node_obj in observed.items()
        if name not in settings.nodes and not node_health.is_deployed(node_obj)
    ]
    if not undeployed:
        return []
    return [f"the Nodes that are neither declared nor deployed: {first_names(undeployed)}"]


def _renewal(ctx: CommandContext) -> expiry.Renewal:
    """Return how certificates of this cluster are renewed."""
    version = ctx.cluster.version()
    if version is None:
        return expiry.Renewal()
    name = version.items[0]
    of_metalk8s = ctx.cluster.is_of_metalk8s(name)
    return expiry.Renewal(saltenv.of_version(name), of_metalk8s, master_node(ctx.opts))


def _hint(settings: Settings, answers: Mapping[str, Any], complete: bool) -> str:
    """Return the remedy, with the commands for minions that the master does not reach.

    ``complete`` says whether every declared node is registered.
    """
    unreached = [name for name, answer in answers.items() if answer in CONTACT_LOST]
    commands = cluster.minion_remedies(settings.nodes, unreached)
    if not complete:
        commands = [f"add what is not registered: {command_line('expand')}", *commands]
    return "; ".join(["the first problem often causes the others", *commands])


def nodes_by_name(ctx: CommandContext) -> dict[str, JsonObject]:
    return {node_obj["metadata"]["name"]: node_obj for node_obj in ctx.cluster.kube.nodes()}


def deployed_nodes(
    observed: Mapping[str, JsonObject], names: Sequence[str] | None = None
) -> list[str]:
    """Return the deployed nodes among ``names``, or all of them, also undeclared ones.

    Terminating Nodes are left out.
    """
    chosen = observed.keys() if names is None else observed.keys() & set(names)
    return [
        name
        for name, node_obj in observed.items()
        if name in chosen
        and node_health.is_deployed(node_obj)
        and not termination.is_terminating(node_obj)
    ]


def certificates_of(ctx: CommandContext, names: Sequence[str]) -> dict[str, Any]:
    """Return the data of these nodes' certificates and the master's API client certificate."""
    kubeconfig = kubeconfig_of(ctx.opts)
    return {
        **certificates.observed(ctx.minions, names),
        **host_certificates.of_master(kubeconfig.path, kubeconfig.context, ctx.clock),
    }
