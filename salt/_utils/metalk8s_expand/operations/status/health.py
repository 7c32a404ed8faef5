"""The checks of ``health``. What makes a node healthy is in ``health/verification.py``."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from metalk8s_expand.cluster.certificates import expiry
from metalk8s_expand.cluster.config.arguments import Selection
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.hosts import duplicates, prepared_hosts
from metalk8s_expand.cluster.nodes import cordon, health, termination
from metalk8s_expand.cluster.nodes.heartbeats import find_unresponsive_kubelets
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.nodes.presence import Presence
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.operations.expansion.planning import node_diagnosis
from metalk8s_expand.operations.expansion.verify import network_pods
from metalk8s_expand.operations.pod_test import runner as pod_test
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.operations.registration.blockers import find_blocker
from metalk8s_expand.operations.status.overview import (
    Nodes,
    is_in_service,
    read_certificates,
    read_nodes,
    read_overview,
    read_proxies,
)
from metalk8s_expand.operations.status.results import ApiServers, Health, Overview
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import MAX_FIRST_NAMES, format_first_names
from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.messages import (
    Hint,
    Notice,
    Text,
    build_command,
    describe_node,
    join_hints,
    label_with_node,
    to_notice,
)
from metalk8s_expand.platform.salt.in_process.terminal import hide_logs_from_terminal
from metalk8s_expand.platform.salt.master import get_master_node
from metalk8s_expand.platform.salt.minions import Silence
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.journal.reader import describe_unfinished, read_journal
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.output.progress import Progress
from metalk8s_expand.runs.reports.storage import list_recent_runs

log = logging.getLogger(__name__)

MAX_HISTORY_ENTRIES = 3
KUBELET_CODES = (*verification.KUBELET_CODES, "kubelet-unreachable")


@dataclass(frozen=True)
class Audit:
    """One reading of the cluster, and the nodes that the checks are about."""

    cluster: ClusterContext
    settings: Settings
    nodes: Nodes
    overview: Overview
    journal: JournalRecord | None
    works: unfinished.UnfinishedByNode
    # For each node in one of the works, what to suggest instead of ``expand``.
    advice: Mapping[str, Text]
    # None selects all nodes.
    selection: Collection[str] | None
    # Each declared node of the selection is expected in the cluster, or is one of the others.
    expected: Mapping[str, NodeSpec]
    prepared: Collection[str]
    removed: Mapping[str, Notice]
    # The selected Nodes that are in service, declared or not.
    deployed: Nodes
    # The Node of a returned host has the wrong address or no roles, which needs no fix of its own.
    returned: Collection[str | None] = ()

    @property
    def snapshot(self) -> ClusterSnapshot:
        return ClusterSnapshot(self.nodes, self.overview.etcd.members)

    def is_selected(self, name: str | None) -> bool:
        return self.selection is None or name in self.selection


def check_health(
    cluster: ClusterContext,
    settings: Settings,
    selection: Selection,
    clock: Clock,
    progress: Progress,
    probe: bool,
) -> Health:
    with cluster.kube.cache_node_lists():
        audit = _read_audit(cluster, settings, selection, clock.now())
        ready = health.list_ready_names(audit.deployed.values())
        causes, warnings = _check_duplicates(audit, ready)
        returned = {each.node for each in causes if each.code == duplicates.RETURNED_CODE}
        deployed = {name: each for name, each in audit.deployed.items() if name not in returned}
        audit = replace(audit, deployed=deployed, returned=returned)
        causes += _check_cluster(audit)

        faults = [*_check_shared_pods(audit), *_check_nodes(audit)]
        faults = network_pods.add_problems(faults, cluster.kube, [*deployed.values()], clock.now())
        faults += _check_api_servers(audit)
        proxies, proxy_faults = read_proxies(cluster, audit.overview)
        faults += proxy_faults + proxies.find_redundancy_problems(deployed, settings.nodes)
        certificates = read_certificates(cluster, deployed.values(), clock)
        expired, expiring = expiry.judge(
            certificates, settings.certificates, _read_renewal(cluster)
        )
        faults += expired
    # A dead host stays Ready for a while.
    faults += find_unresponsive_kubelets(cluster.kube, ready, clock).values()
    failures: list[Notice] = []
    untested = [health.describe_untested(list(audit.selection or ()))]
    if probe:
        failures, untested = _run_pod_test(audit, ready, clock, progress)

    # Causes come before their effects: unfinished work, the cluster, a kubelet, its Pods.
    faults.sort(key=_rank_fault)
    own_work, other_work = _check_unfinished_work(audit, clock.now())
    # An etcd member is reported both for etcd and for its node.
    problems = list(dict.fromkeys([*own_work, *causes, *faults, *failures]))
    _mark_failed_servers(audit.overview.api_servers, problems)
    return Health(
        overview=audit.overview,
        declared_count=len(settings.nodes),
        checked_count=len({*audit.expected, *audit.prepared, *audit.removed}),
        prepared=sorted(audit.prepared),
        certificates={name: expiry.summarize(each) for name, each in certificates.items()},
        history=list_recent_runs(cluster.opts, MAX_HISTORY_ENTRIES),
        warnings=[*other_work, *warnings, *expiring, *_find_warnings(audit, problems)],
        untested=[*untested, *_describe_unchecked_nodes(audit)],
        error=_build_error(audit, problems, certificates) if problems else None,
    )


def _rank_fault(fault: Notice) -> int:
    """A kubelet that has stopped explains its closed port, and both explain its Pods."""
    if fault.code in verification.KUBELET_CODES:
        return 0
    return 1 if fault.code in KUBELET_CODES else 2


def _read_audit(
    cluster: ClusterContext, settings: Settings, selection: Selection, now: float
) -> Audit:
    nodes = read_nodes(cluster)
    overview = read_overview(cluster, nodes, now)
    # A Node that is not declared, such as the bootstrap node, can be selected by its name.
    named = (name for name in selection.nodes or () if name in nodes and name not in settings.nodes)
    undeclared = {name: NodeSpec(name, version="", roles=(), taints=()) for name in named}
    names = selection.resolve(replace(settings, nodes={**settings.nodes, **undeclared}))
    selected = dict.fromkeys([*settings.nodes, *nodes] if names is None else names)
    declared = {name: node for name, node in settings.nodes.items() if name in selected}

    journal = read_journal(cluster.kube)
    works = unfinished.select_open(journal, nodes, settings.nodes)
    prepared = {
        name
        for name, preparation in prepared_hosts.read(cluster, nodes, declared).items()
        if preparation.is_complete
        and preparation.address == declared[name].address
        and not Presence.in_cluster(name, nodes.get(name), overview.etcd.members or ()).exists
    }
    removed = {
        name: reason
        for name, reason in unfinished.find_left_out(journal, nodes, declared).items()
        if name not in works and name not in nodes
    }
    absent = {*prepared, *removed}
    return Audit(
        cluster=cluster,
        settings=settings,
        nodes=nodes,
        overview=overview,
        journal=journal,
        works=works,
        advice=unfinished.index_advice(works),
        selection=None if names is None else selected,
        expected={name: node for name, node in declared.items() if name not in absent},
        prepared=prepared,
        removed=removed,
        deployed={
            name: each for name, each in nodes.items() if name in selected and is_in_service(each)
        },
    )


def _check_duplicates(audit: Audit, names: Sequence[str]) -> tuple[list[Notice], list[Notice]]:
    """Return the problems and the warnings about copied and returned hosts."""
    declared = audit.settings.nodes
    # The verdict reports a node that is not at its declared address.
    addresses = {
        name: address
        for name in names
        if (address := get_internal_ip(audit.nodes[name]))
        and (name not in declared or declared[name].address == address)
    }
    search = partial(
        duplicates.find_duplicates, audit.cluster, node_objects=audit.nodes, declared=declared
    )
    problems = []
    try:
        survey = search(addresses)
    except UnreachableError as error:
        problems.append(error.as_notice.prepend("cannot look for copies of the hosts: "))
        # Returned hosts are found without any job.
        survey = search()
    problems += [each for each in survey.problems if audit.is_selected(each.node)]
    return problems, survey.warnings


def _check_cluster(audit: Audit) -> Iterator[Notice]:
    cluster, declared, members = audit.cluster, audit.settings.nodes, audit.overview.etcd.members
    yield from verification.find_cluster_problems(cluster, members)
    for problem in verification.find_undeclared_without_member(
        audit.snapshot, {*declared, *audit.works}
    ):
        if audit.is_selected(problem.node):
            yield problem
    selected_members = [each for each in members or () if audit.is_selected(each.name)]
    yield from verification.find_members_without_role(selected_members, audit.nodes, declared)
    for name, node_obj in audit.nodes.items():
        if termination.is_terminating(node_obj) and audit.is_selected(name):
            yield termination.explain(
                node_obj, None if name in audit.advice else declared.get(name)
            )


def _check_shared_pods(audit: Audit) -> Iterator[Notice]:
    """The add-ons and the controllers serve every node, wherever they run."""
    yield from verification.find_addon_problems(audit.cluster, audit.nodes.values())
    by_pod = verification.find_unready_control_plane_pods(audit.cluster.kube, audit.expected)
    for problems in by_pod.values():
        yield from problems


def _check_nodes(audit: Audit) -> Iterator[Notice]:
    """A node that is terminating, or that an operation owns, need not match its declaration."""
    cluster, nodes = audit.cluster, audit.nodes
    declared = {
        name: node
        for name, node in audit.expected.items()
        if name not in audit.returned
        and not (name in nodes and (name in audit.works or termination.is_terminating(nodes[name])))
    }
    others = [name for name in audit.deployed if name not in declared]
    deployed = {name: declared[name] for name in audit.deployed if name in declared}
    last = node_diagnosis.read_unfinished_deployments(cluster, audit.journal, list(deployed))
    deploying = node_diagnosis.find_unfinished_deployments(
        cluster, [*deployed.values()], nodes, last
    )
    view = verification.ClusterView(cluster, audit.snapshot, verification.AUDIT)
    verdicts = view.judge(declared.values(), others)

    for name, node in declared.items():
        if name not in nodes:
            yield describe_node("node-not-registered", name, "is declared and not registered")
            continue
        # A blocker explains the missing labels and Pods.
        if blocker := find_blocker(node, nodes[name]):
            yield blocker
        yield from verdicts[name]
        advice = audit.advice.get(name)
        if name in deploying:
            # Finishing the deployment lifts the cordon too.
            lacks_roles = health.list_added_roles(node, nodes[name])
            command = node.command(redeploy=True) if lacks_roles else node.command()
            message = join_hints([deploying[name], advice or Hint("finish it: ", command)])
            yield Notice("deployment-unfinished", message, name, f"Node {name}: ")
        else:
            yield from health.find_cordon_problems(nodes[name], advice=advice)
    for name in others:
        if name in audit.settings.nodes:
            # Its unfinished operation is a problem already, and explains why it is not Ready.
            yield from (each for each in verdicts[name] if each.code != "node-not-ready")
            continue
        yield from verdicts[name]
        if cordon.has_failed_pod_test(nodes[name]):
            yield from health.find_cordon_problems(nodes[name], False, audit.advice.get(name))


def _check_api_servers(audit: Audit) -> Iterator[Notice]:
    """Check those of the masters that get no verdict."""
    servers = audit.overview.api_servers
    if servers.unknown:
        yield to_notice(f"the state of the API servers is unknown: {servers.unknown}")
    for name in servers.missing:
        node_obj = audit.nodes[name]
        if name not in audit.expected and is_in_service(node_obj) and get_internal_ip(node_obj):
            fault = f"the API server of {name} is not an endpoint of the kubernetes Service"
            yield to_notice(Hint(fault, "; see its log: ", build_command("logs", name)))


def _mark_failed_servers(servers: ApiServers, problems: Sequence[Notice]) -> None:
    """An API server may have failed its check before it has left the endpoints."""
    for problem in problems:
        if problem.code == verification.API_SERVER_CODE and problem.node in servers.answering:
            servers.answering.remove(problem.node)
            servers.missing.append(problem.node)


def _check_unfinished_work(audit: Audit, now: float) -> tuple[list[Notice], list[Notice]]:
    """Return the messages that fail the check, and those about other nodes."""
    own: list[Notice] = []
    other: list[Notice] = []
    for message in describe_unfinished(audit.cluster, audit.works, now):
        work = audit.works[str(message.node)]
        if isinstance(work, unfinished.UnfinishedReboot):
            is_own = audit.is_selected(work.name)
        else:
            # A node that is to leave may be missing from the declaration on purpose.
            is_own = work.name in audit.expected or work.successor in audit.expected
        (own if is_own else other).append(message)
    return own, other


def _read_renewal(cluster: ClusterContext) -> expiry.Renewal:
    renewal = expiry.Renewal()
    if found := cluster.version():
        version = found.items[0]
        renewal = resolve_deployment(cluster, version).describe_renewal(cluster, version)
    return replace(renewal, master=get_master_node(cluster.opts), locate_document=locate_document)


def _run_pod_test(
    audit: Audit, names: Sequence[str], clock: Clock, progress: Progress
) -> tuple[list[Notice], list[Notice]]:
    """Return the problems, starting with the nodes that are at fault, and what is untested."""
    images = pod_test.PodTestImages(audit.cluster, audit.settings)
    test = pod_test.PodTest(audit.cluster, images.select, clock, deletes_leftovers=False)
    results = test.test_nodes(names, clock)
    test.announce_passed(progress, results)
    test.clean_up(clock)
    errors = sorted(filter(None, results.values()), key=pod_test.is_node_at_fault, reverse=True)
    problems = [error.as_notice for error in errors]
    untested: list[Notice] = []
    for gap in test.list_gaps():
        (problems if gap.code == pod_test.UNREACHABLE_PEER_CODE else untested).append(gap)
    return problems, untested


def _find_warnings(audit: Audit, problems: Sequence[Notice]) -> Iterator[Notice]:
    cluster, declared = audit.cluster, audit.settings.nodes
    expected = list(audit.expected.values())
    yield from cluster_checks.find_version_problems(cluster, audit.snapshot, expected)
    yield from audit.removed.values()

    reported = {*declared, *audit.works, *(each.node for each in problems)}
    for name, node_obj in audit.deployed.items():
        if name not in reported and cordon.is_cordoned_by_us(node_obj):
            yield from health.find_cordon_problems(node_obj, declared=False)

    for name in prepared_hosts.read(cluster, audit.nodes, filter(audit.is_selected, declared)):
        if cluster.keys().is_accepted(name):
            yield prepared_hosts.describe_trusted(name)

    explained = {*declared, *audit.works, *audit.nodes, get_master_node(cluster.opts)}
    strangers = cluster.minions().accepted() - explained.difference(audit.removed)
    for name in filter(audit.is_selected, sorted(strangers)):
        message = Hint(
            "the master accepts its minion, but it has no Node. If it was a node, its host may"
            " still run Pods; see what is left to remove: ",
            build_command("remove_node", name, dry_run=True),
        )
        yield label_with_node("minion-without-node", name, message)


def _describe_unchecked_nodes(audit: Audit) -> list[Notice]:
    declared, nodes = audit.settings.nodes, audit.nodes
    if audit.selection is None:
        label = "the Nodes that are neither declared nor deployed"
        names = [
            each for each in nodes if each not in declared and not health.is_deployed(nodes[each])
        ]
    else:
        label = "the nodes that were not selected"
        names = sorted({*declared, *nodes}.difference(audit.selection))
    return [to_notice(f"{label}: {format_first_names(names)}")] if names else []


def _build_error(
    audit: Audit, problems: Sequence[Notice], certificates: expiry.CertificatesByNode
) -> DeployError:
    """The commands for many nodes are in the hint. None undoes an unfinished operation."""
    not_to_add = {*audit.nodes, *audit.advice, *audit.returned}
    unregistered = [name for name in audit.expected if name not in not_to_add]
    silent = [
        name
        for name, response in certificates.items()
        if isinstance(response, Silence) and name not in audit.advice
    ]
    hints = cluster_checks.format_minion_hints(audit.settings.nodes, silent)
    if unregistered:
        selection = [",".join(unregistered)] if len(unregistered) <= MAX_FIRST_NAMES else []
        hints.insert(0, Hint("add what is not registered: ", build_command("expand", *selection)))
    error = DeployError(
        "the cluster is unhealthy or does not match its declaration",
        code="cluster-unhealthy",
        problems=problems,
        hint=join_hints(hints) or "fix the first problem, then run the same command again",
        log=verification.LOG_LOCATION,
    )
    with hide_logs_from_terminal(audit.cluster.opts):
        log.error("health: %s", error)
    return error
