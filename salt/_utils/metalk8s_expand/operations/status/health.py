"""The checks of ``health``, which reports all of the cluster's problems at once."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain

from metalk8s_expand.cluster.certificates import expiry
from metalk8s_expand.cluster.certificates.expiry import CertificatesByNode
from metalk8s_expand.cluster.config.arguments import Selection
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import duplicates, prepared_hosts
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.cordon import has_failed_pod_test, is_cordoned_by_us
from metalk8s_expand.cluster.nodes.health import (
    describe_untested,
    find_cordon_problems,
    is_deployed,
    list_added_roles,
    list_ready_names,
)
from metalk8s_expand.cluster.nodes.heartbeats import watch_heartbeats
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.nodes.presence import Presence
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.operations.expansion.planning.node_diagnosis import (
    find_unfinished_deployments,
    read_unfinished_deployments,
)
from metalk8s_expand.operations.expansion.verify import network_pods
from metalk8s_expand.operations.pod_test.runner import (
    UNREACHABLE_PEER_CODE,
    PodTest,
    PodTestImages,
    is_node_at_fault,
)
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.operations.registration.blockers import find_blocker
from metalk8s_expand.operations.status.overview import Overview, Unknown
from metalk8s_expand.operations.status.reader import (
    get_saltenvs,
    list_deployed_nodes,
    read_certificates,
    read_nodes,
    read_overview,
    read_proxies,
)
from metalk8s_expand.operations.status.results import Health
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import MAX_FIRST_NAMES, format_first_names
from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.messages import (
    Hint,
    Problem,
    Text,
    build_command,
    describe_node,
    join_hints,
    label_with_node,
    to_problem,
)
from metalk8s_expand.platform.salt import minions
from metalk8s_expand.platform.salt.master import get_master_node
from metalk8s_expand.platform.salt_calls.terminal import hide_logs_from_terminal
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.journal.reader import describe_unfinished, read_journal
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.output.progress import Progress
from metalk8s_expand.runs.reports.storage import list_recent_runs

log = logging.getLogger(__name__)

MAX_HISTORY_ENTRIES = 3


def check_health(
    cluster: ClusterContext,
    settings: Settings,
    selection: Selection,
    clock: Clock,
    progress: Progress,
    probe: bool,
) -> Health:
    """Check the cluster and the selected nodes against the pillar. ``probe`` adds the Pod test."""
    heartbeats = watch_heartbeats(cluster.kube)
    with cluster.kube.cache_node_lists():
        observed = read_nodes(cluster)
        overview = read_overview(cluster, list(observed.values()), clock.now())
        names = _resolve_names(selection, settings, observed)
        checks = _Checks(
            cluster, settings, clock, observed, overview, names, read_journal(cluster.kube)
        )
        declared = settings.select_nodes(
            names and [name for name in names if name in settings.nodes]
        )
        prepared = checks.find_prepared_hosts(declared)
        works = unfinished.select_open(checks.journal, observed, settings.nodes)
        left_out = unfinished.find_left_out(checks.journal, observed, settings.nodes)
        gone = left_out.keys() - {*works, *observed}
        selected = [
            node for node in declared if node.name not in prepared and node.name not in gone
        ]
        selected_names = {node.name for node in selected}
        deployed_names = list_deployed_nodes(observed, names)

        ready_names = list_ready_names(observed[name] for name in deployed_names)
        survey, causes = checks.find_duplicates(ready_names)
        causes += [each for each in survey.problems if checks.is_selected(each.node)]
        # The Node of a returned host has the wrong address or no roles, which needs no other fix.
        returned = {each.node for each in causes if each.code == duplicates.RETURNED_CODE}
        selected = [node for node in selected if node.name not in returned]
        deployed_names = [name for name in deployed_names if name not in returned]
        advice = unfinished.index_advice(works)
        causes += checks.check_cluster(leaving=advice)
        problems = checks.check_shared_pods(selected_names)
        staying = [node for node in selected if node.name not in works or node.name not in observed]
        problems += checks.check_nodes(staying, deployed_names, advice)
        deployed = [observed[name] for name in deployed_names]
        problems = network_pods.add_problems(problems, cluster.kube, deployed, clock.now())
        problems += _check_other_api_servers(overview, selected_names)
        proxies, proxy_problems = read_proxies(cluster)
        problems += proxy_problems + proxies.find_redundancy_problems(
            deployed_names, settings.nodes
        )

        saltenvs = get_saltenvs(observed)
        certificates = read_certificates(cluster, deployed_names, saltenvs, clock)
        renewal = _read_renewal_method(cluster)
        problems += expiry.find_problems(certificates, settings.certificates, renewal)
        problems += expiry.find_missing_certificates(certificates, saltenvs)

    # The API reports a dead host as Ready for a while, so wait for a heartbeat from each Ready
    # node. This comes last because most kubelets will have renewed their Leases by now.
    problems += heartbeats.wait(ready_names, clock).values()
    failures, untested = (
        checks.run_pod_test(ready_names, progress)
        if probe
        else ([], [describe_untested(names or ())])
    )
    # A kubelet that is down explains the problems of its Pods.
    problems = causes + sorted(problems, key=_is_about_kubelet, reverse=True) + failures

    warnings = [
        *cluster_checks.find_version_problems(cluster, ClusterSnapshot(observed, None), selected),
        *survey.warnings,
        *expiry.find_warnings(certificates, settings.certificates, renewal),
        *_find_forgotten_cordons(
            deployed, {*settings.nodes, *works, *(each.node for each in problems)}
        ),
        *(left_out[node.name] for node in declared if node.name in gone),
        *checks.find_trusted_prepared_hosts(),
        *checks.find_minions_without_node({*works, *settings.nodes.keys() - gone}),
    ]
    # Unfinished operations come first, because they explain other problems.
    for message in reversed(describe_unfinished(cluster, works, clock.now())):
        is_selected = checks.concerns(works[str(message.node)], selected_names)
        (problems if is_selected else warnings).insert(0, message)
    untested += checks.describe_unchecked_nodes()
    failed_servers = {each.node for each in problems if each.code == verification.API_SERVER_CODE}
    error = None
    # An unhealthy etcd member is reported for etcd and for its node.
    if problems := list(dict.fromkeys(problems)):
        missing = [each.name for each in selected if each.name not in observed]
        hint = _build_hint(settings, advice, certificates, missing, len(problems))
        error = _build_error(cluster, problems, hint)
    return Health(
        overview=replace(
            overview, outdated_proxies=proxies.outdated, failed_servers=failed_servers
        ),
        declared_count=len(settings.nodes),
        checked_count=len(declared),
        prepared=sorted(prepared),
        certificates=expiry.summarize(certificates, saltenvs),
        history=list_recent_runs(cluster.opts, MAX_HISTORY_ENTRIES),
        warnings=warnings,
        untested=untested,
        error=error,
    )


@dataclass(frozen=True)
class _Checks:
    """The checks that share one reading of the Nodes and etcd."""

    cluster: ClusterContext
    settings: Settings
    clock: Clock
    observed: Mapping[str, NodeObject]
    overview: Overview
    # The selected nodes, or None for all.
    names: Sequence[str] | None
    journal: JournalRecord | None

    def is_selected(self, name: str | None) -> bool:
        return self.names is None or name in self.names

    def concerns(self, work: unfinished.Unfinished, declared: set[str]) -> bool:
        """Only a node that is to leave may be missing from the declaration on purpose."""
        if isinstance(work, unfinished.UnfinishedReboot):
            return self.is_selected(work.name)
        return bool(declared & {work.name, work.successor})

    def find_prepared_hosts(self, nodes: Sequence[NodeSpec]) -> set[str]:
        """Return the nodes whose host is prepared, and waits for a maintenance window."""
        addresses = {node.name: node.address for node in nodes}
        members = self.overview.members or ()
        preparations = prepared_hosts.read(self.cluster, self.observed, addresses)
        return {
            name
            for name, preparation in preparations.items()
            if preparation.is_complete
            and preparation.address == addresses[name]
            and not Presence.in_cluster(name, self.observed.get(name), members).exists
        }

    def find_duplicates(self, names: Sequence[str]) -> tuple[duplicates.Survey, list[Problem]]:
        """Return the survey, and a problem if the minions could not be queried."""
        queried = {}
        for name in names:
            address = get_internal_ip(self.observed[name])
            node = self.settings.nodes.get(name)
            # Another check reports a node that is not at its declared address.
            if address and (node is None or node.address == address):
                queried[name] = address
        search = partial(
            duplicates.find_duplicates,
            self.cluster,
            node_objects=self.observed,
            declared=self.settings.nodes,
        )
        try:
            return search(queried), []
        except UnreachableError as error:
            failure = error.as_problem.prepend("cannot look for copies of the hosts: ")
            return search(), [failure]

    def check_cluster(self, leaving: Collection[str]) -> list[Problem]:
        declared, members = self.settings.nodes, self.overview.members
        selected_members = [each for each in members or () if self.is_selected(each.name)]
        snapshot = ClusterSnapshot(self.observed, members)
        addable = {name: node for name, node in declared.items() if name not in leaving}
        missing = verification.find_undeclared_without_member(self.cluster, snapshot, declared)
        return [
            *verification.find_cluster_problems(self.cluster, members),
            *(each for each in missing if self.is_selected(each.node)),
            *verification.find_members_without_role(selected_members, self.observed, declared),
            *(
                termination.explain(self.observed[name], addable.get(name))
                for name in (self.observed if self.names is None else self.names)
                if termination.is_terminating(self.observed.get(name))
            ),
        ]

    def check_shared_pods(self, selected: set[str]) -> list[Problem]:
        """Check the add-ons, and the controllers of unselected nodes, which serve all nodes."""
        problems = verification.find_addon_problems(self.cluster, self.observed.values())
        restarting_pods = verification.find_unready_control_plane_pods(self.cluster.kube, selected)
        return [*problems, *chain.from_iterable(restarting_pods.values())]

    def check_nodes(
        self, nodes: Sequence[NodeSpec], deployed_names: Sequence[str], advice: Mapping[str, Text]
    ) -> list[Problem]:
        """Judge ``nodes`` by their declaration, and the other deployed Nodes without one."""
        cluster, observed = self.cluster, self.observed
        # ``check_cluster`` reports a terminating Node, and no other hint applies to it.
        nodes = [node for node in nodes if not termination.is_terminating(observed.get(node.name))]
        declared = {node.name: node for node in nodes}
        others = [name for name in deployed_names if name not in declared]
        deployed = [declared[name] for name in deployed_names if name in declared]
        last = read_unfinished_deployments(cluster, self.journal, [node.name for node in deployed])
        deploying = find_unfinished_deployments(cluster, deployed, observed, last)
        snapshot = ClusterSnapshot(observed, self.overview.members)
        view = verification.ClusterView(cluster, snapshot, verification.AUDIT)
        verdicts = view.judge(nodes, others)

        problems: list[Problem] = []
        for name, node in declared.items():
            node_obj = observed.get(name)
            if node_obj is None:
                predicate = "is declared and not registered"
                problems.append(describe_node("node-not-registered", name, predicate))
                continue
            # This comes first, because it explains the missing labels and Pods.
            if blocker := find_blocker(node, node_obj):
                problems.append(blocker)
            problems += verdicts[name]
            if name in deploying:
                # A cordon is not worth reporting here: finishing the deployment removes it.
                lacks_roles = bool(list_added_roles(node, node_obj))
                command = node.command(redeploy=True) if lacks_roles else node.command()
                hint = advice.get(name) or Hint("finish it: ", command)
                message = join_hints([deploying[name], hint])
                problems.append(Problem("deployment-unfinished", message, name, f"Node {name}: "))
            else:
                problems += find_cordon_problems(node_obj, advice=advice.get(name))
        for name in others:
            if name in self.settings.nodes:
                # Its unfinished operation explains why it is not Ready.
                problems += [each for each in verdicts[name] if each.code != "node-not-ready"]
                continue
            problems += verdicts[name]
            if has_failed_pod_test(observed[name]):
                problems += find_cordon_problems(observed[name], False, advice.get(name))
        return problems

    def find_trusted_prepared_hosts(self) -> list[Problem]:
        """Report what an interrupted run has left, or a release that did not hold keys."""
        declared = filter(self.is_selected, self.settings.nodes)
        names = prepared_hosts.read(self.cluster, self.observed, declared)
        trusted = filter(self.cluster.keys().is_accepted, names)
        return list(map(prepared_hosts.describe_trusted, trusted))

    def find_minions_without_node(self, known: Collection[str]) -> list[Problem]:
        """Report the accepted minions that nothing explains. They may be unrelated machines."""
        cluster = self.cluster
        explained = {*known, *self.observed}
        names = cluster.minions().accepted() - explained - {get_master_node(cluster.opts)}
        return [
            label_with_node(
                "minion-without-node",
                name,
                Hint(
                    "the master accepts its minion, but it has no Node. If it was a node, its host"
                    " may still run Pods; declare and expand it, or see what is left to remove: ",
                    build_command("remove_node", name, dry_run=True),
                ),
            )
            for name in filter(self.is_selected, sorted(names))
        ]

    def run_pod_test(
        self, names: Sequence[str], progress: Progress
    ) -> tuple[list[Problem], list[Problem]]:
        """Return the problems, starting with the nodes that are at fault, and what is untested."""
        images = PodTestImages(self.cluster, self.settings)
        test = PodTest(self.cluster, images.select, self.clock, deletes_leftovers=False)
        results = test.test_nodes(names, self.clock)
        test.announce_passed(progress, results)
        errors = [error for error in results.values() if error]
        test.clean_up(self.clock)
        errors.sort(key=is_node_at_fault, reverse=True)
        problems = [error.as_problem for error in errors]
        untested: list[Problem] = []
        for gap in test.list_gaps():
            (problems if gap.code == UNREACHABLE_PEER_CODE else untested).append(gap)
        return problems, untested

    def describe_unchecked_nodes(self) -> list[Problem]:
        if self.names is not None:
            label = "the nodes that were not selected"
            unchecked = sorted({*self.settings.nodes, *self.observed} - set(self.names))
        else:
            label = "the Nodes that are neither declared nor deployed"
            unchecked = [
                name
                for name, node_obj in self.observed.items()
                if name not in self.settings.nodes and not is_deployed(node_obj)
            ]
        return [to_problem(f"{label}: {format_first_names(unchecked)}")] if unchecked else []


def _is_about_kubelet(problem: Problem) -> bool:
    return problem.code in (*verification.KUBELET_CODES, "kubelet-unreachable")


def _build_error(cluster: ClusterContext, problems: Sequence[Problem], hint: Text) -> DeployError:
    error = DeployError(
        "the cluster is unhealthy or does not match its declaration",
        code="cluster-unhealthy",
        problems=problems,
        hint=hint,
        log=verification.LOG_LOCATION,
    )
    with hide_logs_from_terminal(cluster.opts):
        log.error("health: %s", error)
    return error


def _resolve_names(
    selection: Selection, settings: Settings, observed: Mapping[str, NodeObject]
) -> tuple[str, ...] | None:
    """Return the selected names. A Node such as the bootstrap node need not be declared."""
    undeclared = {
        name: NodeSpec(name, version="", roles=(), taints=())
        for name in selection.nodes or ()
        if name in observed and name not in settings.nodes
    }
    return selection.resolve(replace(settings, nodes={**settings.nodes, **undeclared}))


def _find_forgotten_cordons(
    nodes: Sequence[NodeObject], known: Collection[str | None]
) -> list[Problem]:
    """Report the undeclared nodes that an unfinished run has left cordoned."""
    problems = []
    for node_obj in nodes:
        name = get_name(node_obj)
        if name not in known and is_cordoned_by_us(node_obj):
            problems += find_cordon_problems(node_obj, declared=False)
    return problems


def _check_other_api_servers(overview: Overview, already_checked: Collection[str]) -> list[Problem]:
    """Return a problem for each API server that is missing from the ``kubernetes`` Service."""
    if isinstance(overview.endpoints, Unknown):
        return [to_problem(f"the state of the API servers is unknown: {overview.endpoints.cause}")]
    other_nodes = [
        node_obj
        for node_obj in overview.nodes
        if get_name(node_obj) not in already_checked
        and is_deployed(node_obj)
        and get_internal_ip(node_obj)
        and not termination.is_terminating(node_obj)
    ]
    _, missing = replace(overview, nodes=other_nodes).split_api_servers()
    return [
        to_problem(
            Hint(
                f"the API server of {name} is not an endpoint of the kubernetes Service; see"
                " its log: ",
                build_command("logs", name),
            )
        )
        for name in missing
    ]


def _read_renewal_method(cluster: ClusterContext) -> expiry.Renewal:
    sourced_version = cluster.version()
    if sourced_version is None:
        return expiry.Renewal(locate_document=locate_document)
    version = sourced_version.items[0]
    renewal = resolve_deployment(cluster, version).describe_renewal(cluster, version)
    return replace(renewal, master=get_master_node(cluster.opts), locate_document=locate_document)


def _build_hint(
    settings: Settings,
    excluded: Collection[str],
    certificates: CertificatesByNode,
    unregistered: Sequence[str],
    problem_count: int,
) -> Text:
    """Return the hint that ``health`` prints below its list of problems.

    It includes commands for the ``unregistered`` nodes, which have no Node object, and for minions
    that did not respond when ``certificates`` were read. No command adds an ``excluded`` node.
    """
    hints: list[Text] = []
    unregistered = [name for name in unregistered if name not in excluded]
    # An unregistered node causes no other problem.
    if problem_count - len(unregistered) > 1:
        hints.append("start with the first problem, which often causes the others")
    if len(unregistered) > MAX_FIRST_NAMES:
        hints.append(Hint("add all unregistered nodes: ", build_command("expand")))
    elif unregistered:
        subject = "node" if len(unregistered) == 1 else "nodes"
        command = build_command("expand", ",".join(unregistered))
        hints.append(Hint(f"add the unregistered {subject}: ", command))
    unreachable = [name for name, each in certificates.items() if isinstance(each, minions.Silence)]
    unreachable = [name for name in unreachable if name not in excluded]
    hints += cluster_checks.format_minion_hints(settings.nodes, unreachable)
    return join_hints(hints) or "fix these problems, then run the same command again"
