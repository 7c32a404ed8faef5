"""The preflight of new hosts: gather their facts over SSH, run the trials, and check the results.

``platform/remote/host_facts.py`` is the script that gathers the facts.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import duplicates, roster
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.presence import Preparation
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.operations.preflight import ssh, trials
from metalk8s_expand.operations.preflight.checks.context import (
    FACTS_SCHEMA,
    CheckContext,
    ClusterFacts,
    HostFacts,
)
from metalk8s_expand.operations.preflight.checks.identity import has_kubelet
from metalk8s_expand.operations.preflight.cluster_facts import collect_cluster_facts
from metalk8s_expand.operations.preflight.facts_request import (
    FactsRequest,
    HostReadOverrides,
    build_request,
)
from metalk8s_expand.operations.preflight.findings import (
    STALE_NODE,
    Finding,
    PreflightResult,
    run_checks,
)
from metalk8s_expand.operations.preflight.peer_ports import (
    connect_from_master,
    connect_from_members,
)
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_count, format_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.salt.master import read_extension_options
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.diagnosis import build_error
from metalk8s_expand.platform.ssh.target import Target
from metalk8s_expand.runs.steps import StepName

if TYPE_CHECKING:
    from metalk8s_expand.platform.ssh.client import SshClient


def run_host_preflight(
    cluster: ClusterContext,
    nodes: Sequence[NodeSpec],
    settings: Settings,
    clock: Clock,
    progress: Callable[[str, str, str], None],
    snapshot: ClusterSnapshot | None = None,
    starting: Container[str] = (),
) -> PreflightResult:
    """Check the hosts. For those whose minion is ``starting``, omit the checks that need it."""
    started, started_monotonic = clock.now(), clock.monotonic()
    names = [node.name for node in nodes]
    if names:
        message = f"checking {format_count(len(names), 'host')} over SSH: {format_names(names)}"
        progress("", StepName.PREFLIGHT, message)
    running = [node for node in nodes if node.name not in starting]
    duplicates.prefetch_machines(cluster, {node.name: node.address for node in running})
    facts = collect_cluster_facts(cluster, settings, names, snapshot)
    # Nothing done on the host can make a terminating Node deployable, so its host is not checked.
    terminating = _find_terminating(nodes, facts)
    nodes = [node for node in nodes if node.name not in terminating]
    targets = roster.build_ssh_targets(nodes, roster.build_settings(cluster.opts, settings))
    minions, sources = cluster.minions(resends=False), read_source_overrides(cluster)
    result = gather_facts_and_check_hosts(
        cluster.ssh(), nodes, settings, facts, targets, clock, minions, sources
    )
    result = replace(result, findings=(*terminating.values(), *result.findings))
    # The minions come last, because they would see the facts script listening on the etcd ports.
    # On a host that has already failed, they would mostly repeat the findings.
    failed = set(result.failed)
    passed = [node for node in running if node.name not in failed]
    removed = snapshot.removed if snapshot else ""
    result = add_minion_checks(cluster, result, passed, facts.preparations, removed)
    return replace(result, started=started, elapsed=clock.monotonic() - started_monotonic)


def _find_terminating(nodes: Sequence[NodeSpec], cluster: ClusterFacts) -> dict[str, Finding]:
    return {
        node.name: Finding(
            node.name,
            STALE_NODE,
            found=termination.describe(node_obj).text,
            wanted="a Node that is not being deleted",
            hint=Hint(termination.build_hint(node_obj), "; then run ", node.command()),
            code="stale-node-terminating",
        )
        for node in nodes
        if node.name in cluster.nodes and (node_obj := cluster.nodes[node.name].status.terminating)
    }


def gather_facts_and_check_hosts(
    client: SshClient,
    nodes: Sequence[NodeSpec],
    settings: Settings,
    cluster: ClusterFacts,
    targets: Sequence[Target],
    clock: Clock,
    minions: Minions | None = None,
    sources: Mapping[str, HostReadOverrides] = {},
) -> PreflightResult:
    """Meanwhile, the ``minions`` of etcd's members connect to the hosts of the new members."""
    thresholds = settings.thresholds
    cluster = _exclude_new_nodes(cluster, nodes)
    nodes_by_name = {node.name: node for node in nodes}
    new_members = {node.name: node.address for node in nodes if node.is_etcd}
    requests = {
        node.name: build_request(node, cluster, thresholds, new_members, sources.get(node.name))
        for node in nodes
    }

    def inspect(target: Target) -> CheckContext:
        gather = partial(_gather_facts, client, settings, target)
        facts = gather(requests[target.name])
        node = nodes_by_name[target.name]
        host = CheckContext(node, facts, {}, clock.now(), cluster, thresholds=thresholds)
        skipped = settings.get_skipped_checks(node.name)
        host = connect_from_master(host, skipped, gather)
        if CheckName.PACKAGES not in skipped:
            host = replace(host, copy=trials.try_copy(client, target, host, settings.ssh_timeout))
        if CheckName.REPOSITORIES not in skipped:
            host = replace(host, dnf=trials.try_dnf(client, target, host, settings.ssh_timeout))
        return host

    window = settings.ssh_timeout + thresholds.etcd_window_s
    wait_for_peers = connect_from_members(
        minions, list(cluster.etcd_peers), list(new_members.values()), window, clock
    )
    # New members listen only briefly, and must all do so while the others are connecting. So their
    # hosts come first, and all at once.
    etcd_first = sorted(targets, key=lambda target: target.name not in new_members)
    results = process.run_on_all(etcd_first, inspect, max(settings.ssh_parallel, len(new_members)))
    connectivity = wait_for_peers()

    all_facts: dict[str, HostFacts] = {}
    unreachable, hosts = {}, []
    for target in targets:
        host = results[target.name]
        if isinstance(host, UnreachableError):
            unreachable[target.name] = host
            continue
        all_facts[host.name] = host.facts
        start = host.now - (host.facts.get("elapsed") or 0.0)
        end = start + thresholds.etcd_window_s
        inbound = connectivity.get_results(host.node.address, start, end)
        hosts.append(replace(host, all_host_facts=all_facts, inbound=inbound))
    findings = run_checks(hosts, settings.get_skipped_checks)
    former_nodes = {host.name for host in hosts if host.is_already_deployed and has_kubelet(host)}
    return PreflightResult(all_facts, unreachable, tuple(findings), frozenset(former_nodes))


def _exclude_new_nodes(cluster: ClusterFacts, nodes: Sequence[NodeSpec]) -> ClusterFacts:
    """An interrupted run may have created their Nodes, but they serve no client yet."""
    names = {node.name for node in nodes}
    unready = {(CheckName.API, node.address) for node in nodes}
    endpoints = [each for each in cluster.endpoints if (each.check, each.host) not in unready]
    peers = {name: address for name, address in cluster.etcd_peers.items() if name not in names}
    return replace(cluster, endpoints=tuple(endpoints), etcd_peers=peers)


def add_minion_checks(
    cluster: ClusterContext,
    result: PreflightResult,
    nodes: Sequence[NodeSpec],
    preparations: Mapping[str, Preparation],
    removed: str = "",
    unique: Container[str] = (),
) -> PreflightResult:
    """Run the deployment's own checks, and search for copies of all but the ``unique`` hosts."""
    rejections = trials.run_deployment_checks(cluster, nodes, preparations)
    addresses = {node.name: node.address for node in nodes if node.name not in unique}
    survey = duplicates.find_duplicates(cluster, addresses, removed=removed)
    wanted = "one machine with this name"
    copies = {
        node.name: Finding(
            node.name, STALE_NODE, conflict.description, wanted, conflict.hint, code=conflict.code
        )
        for node in nodes
        if (conflict := survey.find_conflict(node))
    }
    # The response to the deployment's checks may have been that of the copy.
    rejections = [finding for finding in rejections if finding.node not in copies]
    return replace(
        result,
        findings=(*result.findings, *copies.values(), *rejections),
        unique_hosts=result.unique_hosts | (survey.responsive - copies.keys()),
    )


def find_missing_files(
    cluster: ClusterContext, settings: Settings, files: Mapping[str, Sequence[str]]
) -> dict[str, list[str] | UnreachableError]:
    """Return which ``files`` each node's host lacks. An empty directory counts as missing."""
    sources = read_source_overrides(cluster)

    def inspect(target: Target) -> list[str]:
        paths = list(files[target.name])
        request: FactsRequest = {"leftovers": paths, "sources": sources.get(target.name) or {}}
        facts = _gather_facts(cluster.ssh(), settings, target, request)
        existing = facts.get("leftovers")
        # To any other user, a file in a private directory would seem to be missing.
        if facts.get("uid") != 0 or existing is None:
            message = f"the account {target.user} may not read the files of the node"
            hint = "declare ssh:sudo for this node"
            raise UnreachableError(message, code="root-required", node=target.name, hint=hint)
        return [path for path in paths if path not in existing]

    nodes = [settings.nodes[name] for name in files]
    targets = roster.build_ssh_targets(nodes, roster.build_settings(cluster.opts, settings))
    return process.run_on_all(targets, inspect, settings.ssh_parallel)


def read_source_overrides(cluster: ClusterContext) -> Mapping[str, HostReadOverrides]:
    """Return what a test lab makes the facts script read instead, by node name."""
    return read_extension_options(cluster.opts).get("probe_sources") or {}


def _gather_facts(
    client: SshClient, settings: Settings, target: Target, request: FactsRequest
) -> HostFacts:
    timeout = settings.ssh_timeout + settings.thresholds.probe_timeout_s
    result = client.run_script(target, host_facts, json.dumps(request), timeout)
    if result.response is None:
        # Python or sudo is the usual cause. Only a failure is worth another login to test them.
        error = ssh.check_ssh(client, [target], settings.ssh_timeout)[target.name]
        if isinstance(error, UnreachableError):
            raise error
        hint = "log in by hand, run python3 and read its output"
        raise result.build_error(hint, code="host-inspection-failed")
    facts = cast("HostFacts", result.require(FACTS_SCHEMA))
    if result.other_lines:
        raise build_error(target, ssh.describe_noise(target, "\n".join(result.other_lines)))
    return facts
