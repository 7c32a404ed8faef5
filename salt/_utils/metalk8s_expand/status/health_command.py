"""Implement ``health``: show the cluster, check it, and report all its problems together."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from metalk8s_expand.certificates import expiry
from metalk8s_expand.certificates import inspection as certificates_inspection
from metalk8s_expand.certificates.collection import collect_certificates, summarize_expiry
from metalk8s_expand.clients.kubernetes.kubeconfig import find_kubeconfig
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import cache, minions, saltenv
from metalk8s_expand.clients.salt.master import get_master_node
from metalk8s_expand.cluster import verification
from metalk8s_expand.cluster.access import ClusterAccess
from metalk8s_expand.commands.arguments import Names
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.request import ExpandRequest
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.console.salt_output import hide_logs_from_terminal
from metalk8s_expand.errors import DeployError
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.expansion.node_conditions import (
    find_unfinished_deployments,
    read_last_deployments,
)
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes import health as nodes_health
from metalk8s_expand.nodes import termination
from metalk8s_expand.nodes.health import find_cordon_problems, find_ready_problems, is_deployed
from metalk8s_expand.nodes.heartbeats import watch_heartbeats
from metalk8s_expand.nodes.node_addresses import get_internal_ip
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight import cluster_checks
from metalk8s_expand.status.overview import Overview, Unknown, summarize_api_servers
from metalk8s_expand.status.overview_reader import read_overview
from metalk8s_expand.status.render import render_health
from metalk8s_expand.status.report_command import list_recent_runs

log = logging.getLogger(__name__)


# The number of past runs that are shown with their outcome.
HISTORY = 3


# Why a minion gives no answer, if the master does not reach it.
CONTACT_LOST = (minions.NO_KEY, minions.NO_RESPONSE)


def health(ctx: CommandContext, nodes: Names = None, profiles: Names = None) -> Result:
    """Return the overview of the cluster with its warnings, or with the error of all its problems.

    The exit code is that of the error. Raises UnreachableError if the API does not answer.
    """
    settings, names = ExpandRequest.parse(nodes, profiles).resolve(ctx.settings())
    access = ctx.cluster.access()
    watch = watch_heartbeats(access.kube)
    observed = index_nodes(ctx)
    overview = read_overview(access, ctx.cluster.leases(), list(observed.values()), ctx.clock.now())
    problems = verification.find_cluster_problems(access, overview.members)
    problems += [
        termination.explain(observed[name], settings.nodes.get(name))
        for name in (observed if names is None else names)
        if termination.is_terminating(observed.get(name))
    ]
    problems += verification.find_addon_problems(access, observed.values())
    chosen = settings.chosen(names)
    # The bootstrap node is not declared, and its controllers serve all nodes.
    others = verification.find_restarting_pods(access.kube, {node.name for node in chosen})
    problems += [text for texts in others.values() for text in texts]
    there = list_deployed_nodes(observed, names)
    running = frozenset(there)
    deployed = [node for node in chosen if node.name in running]
    last = read_last_deployments(ctx.cluster, [node.name for node in deployed])
    unfinished = find_unfinished_deployments(ctx.cluster, deployed, observed, last)
    problems += _node_problems(access, chosen, observed, overview.members, unfinished)
    problems += verification.find_agent_problems(access, there)
    kubelets = verification.find_kubelet_problems(observed[name] for name in there)
    problems += [text for texts in kubelets.values() for text in texts]
    undeclared = [observed[name] for name in there if name not in settings.nodes]
    problems += [text for item in undeclared for text in find_ready_problems(item)]
    problems += _api_server_problems(overview, {node.name for node in chosen})
    answers = collect_certificate_status(ctx, there)
    renewal = _renewal(ctx)
    problems += expiry.find_problems(answers, settings.certificates, renewal)
    problems += expiry.find_missing_certificates(answers, renewal)
    # The wait comes last: meanwhile most kubelets have renewed their Leases.
    # The API also shows a dead host as Ready for a while.
    ready = [name for name in there if not find_ready_problems(observed[name])]
    problems += watch.wait(ready, ctx.clock).values()
    data = {
        "healthy": not problems,
        "nodes": len(settings.nodes),
        "checked": len(chosen),
        "warnings": expiry.find_warnings(answers, settings.certificates, renewal),
        "untested": [nodes_health.UNTESTED, *_describe_unchecked(settings, observed, names)],
        "overview": overview.as_dict(),
        "certificates": summarize_expiry(answers),
        "history": list_recent_runs(cache.index_reports(ctx.opts), HISTORY),
    }
    if problems:
        error = DeployError(
            "the cluster is not as declared",
            # The health of an etcd member is a problem of etcd and of its node.
            problems=list(dict.fromkeys(problems)),
            hint=_hint(settings, answers, all(node.name in observed for node in chosen)),
            log=verification.LOG,
        )
        with hide_logs_from_terminal(ctx.opts):
            log.error("health: %s", error)
        data.update(retcode=error.retcode, error=error.as_dict())
    return ctx.render(render_health, data)


def _node_problems(
    access: ClusterAccess,
    nodes: Sequence[NodeSpec],
    observed: Mapping[str, NodeObject],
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
        problems += verification.find_node_problems(access, node, members, node_obj)
        if node.name in unfinished:
            command = node.command()
            problems.append(f"Node {node.name}: {unfinished[node.name]}; finish it: {command}")
        else:
            problems += find_cordon_problems(node_obj)
    return problems


def _api_server_problems(overview: Overview, checked: Collection[str]) -> list[str]:
    """Return the API servers that serve no clients, apart from those of the ``checked`` nodes."""
    if isinstance(overview.endpoints, Unknown):
        return [f"the state of the API servers is unknown: {overview.endpoints.cause}"]
    others = [
        item
        for item in overview.nodes
        if get_name(item) not in checked
        and is_deployed(item)
        and get_internal_ip(item)
        and not termination.is_terminating(item)
    ]
    return [
        f"the API server of {name} is not an endpoint of the Service kubernetes; see its log:"
        f" {format_command('logs', name)}"
        for name in summarize_api_servers(others, overview.endpoints)["missing"]
    ]


def _describe_unchecked(
    settings: Settings, observed: Mapping[str, NodeObject], names: Sequence[str] | None
) -> list[str]:
    """Return the nodes that the verdict does not cover."""
    if names is not None:
        skipped = sorted({*settings.nodes, *observed} - set(names))
        return (
            [f"the nodes that were not selected: {format_first_names(skipped)}"] if skipped else []
        )
    undeployed = [
        name
        for name, node_obj in observed.items()
        if name not in settings.nodes and not is_deployed(node_obj)
    ]
    if not undeployed:
        return []
    return [f"the Nodes that are neither declared nor deployed: {format_first_names(undeployed)}"]


def _renewal(ctx: CommandContext) -> expiry.Renewal:
    """Return how certificates of this cluster are renewed."""
    version = ctx.cluster.version()
    if version is None:
        return expiry.Renewal()
    name = version.items[0]
    of_metalk8s = ctx.cluster.is_of_metalk8s(name)
    return expiry.Renewal(saltenv.format_saltenv(name), of_metalk8s, get_master_node(ctx.opts))


def _hint(settings: Settings, answers: Mapping[str, Any], complete: bool) -> str:
    """Return the remedy, with the commands for minions that the master does not reach.

    ``complete`` says whether every declared node is registered.
    """
    unreached = [name for name, answer in answers.items() if answer in CONTACT_LOST]
    commands = cluster_checks.format_minion_hints(settings.nodes, unreached)
    if not complete:
        commands = [f"add what is not registered: {format_command('expand')}", *commands]
    return "; ".join(["the first problem often causes the others", *commands])


def index_nodes(ctx: CommandContext) -> dict[str, NodeObject]:
    return {node_obj["metadata"]["name"]: node_obj for node_obj in ctx.cluster.kube.nodes()}


def list_deployed_nodes(
    observed: Mapping[str, NodeObject], names: Sequence[str] | None = None
) -> list[str]:
    """Return the deployed nodes among ``names``, or all of them, also undeclared ones.

    Terminating Nodes are left out.
    """
    chosen = observed.keys() if names is None else observed.keys() & set(names)
    return [
        name
        for name, node_obj in observed.items()
        if name in chosen and is_deployed(node_obj) and not termination.is_terminating(node_obj)
    ]


def collect_certificate_status(ctx: CommandContext, names: Sequence[str]) -> dict[str, Any]:
    """Return the data of these nodes' certificates and the master's API client certificate."""
    kubeconfig = find_kubeconfig(ctx.opts)
    return {
        **collect_certificates(ctx.minions, names),
        **certificates_inspection.inspect_master_certificate(
            kubeconfig.path, kubeconfig.context, ctx.clock
        ),
    }
