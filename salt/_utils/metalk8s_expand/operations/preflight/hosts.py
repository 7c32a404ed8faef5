"""Collect facts from the new hosts over SSH and run the preflight checks on them.

The facts are gathered by the facts script, ``platform/remote/host_facts.py``.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import duplicates, roster
from metalk8s_expand.cluster.nodes.presence import Preparation
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.operations.preflight import findings, ssh, trials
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
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.preflight.peer_ports import probe_bgp_port, probe_peer_ports
from metalk8s_expand.operations.preflight.trials import run_deployment_checks
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_count, format_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.salt.master import read_extension_options
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.client import ScriptResult
from metalk8s_expand.platform.ssh.diagnosis import build_error
from metalk8s_expand.platform.ssh.target import Target
from metalk8s_expand.runs.steps import StepName

if TYPE_CHECKING:
    from metalk8s_expand.platform.ssh.client import SshClient

log = logging.getLogger(__name__)

# Takes a node name, a step name and a message.
ProgressCallback = Callable[[str, str, str], None]


def announce_hosts(progress: ProgressCallback, nodes: Sequence[NodeSpec]) -> None:
    if not nodes:
        return
    names = format_names([node.name for node in nodes])
    hosts = format_count(len(nodes), "host")
    progress("", StepName.PREFLIGHT, f"checking {hosts} over SSH: {names}")


def run_host_preflight(
    cluster: ClusterContext,
    nodes: Sequence[NodeSpec],
    settings: Settings,
    clock: Clock,
    progress: ProgressCallback,
    snapshot: ClusterSnapshot | None = None,
    starting: Container[str] = (),
) -> PreflightResult:
    """Check the hosts. For those whose minion is ``starting``, omit the checks that need it."""
    started = clock.now()
    started_monotonic = clock.monotonic()
    announce_hosts(progress, nodes)
    addresses = {node.name: node.address for node in nodes}
    removed = snapshot.removed if snapshot else ""
    duplicates.prefetch_machines(
        cluster, {name: each for name, each in addresses.items() if name not in starting}
    )
    cluster_facts = collect_cluster_facts(cluster, settings, addresses, snapshot)
    # Nothing done on the host can make a terminating Node deployable, so its host is not checked.
    terminating = findings.find_terminating(nodes, cluster_facts)
    nodes = [node for node in nodes if node.name not in terminating]
    targets = roster.build_ssh_targets(nodes, roster.build_settings(cluster.opts, settings))
    sources = read_source_overrides(cluster)
    minions = cluster.minions(resends=False)
    result = gather_facts_and_check_hosts(
        cluster.ssh(), nodes, settings, cluster_facts, targets, clock, minions, sources
    )
    # These come last, because they would see the facts script listening on the etcd ports. On a
    # host that has already failed, they would mostly repeat the findings.
    failed = set(result.failed)
    passed = [node for node in nodes if node.name not in failed and node.name not in starting]
    result = replace(result, findings=(*terminating.values(), *result.findings))
    result = add_minion_checks(cluster, result, passed, cluster_facts.preparations, removed)
    return replace(result, started=started, elapsed=clock.monotonic() - started_monotonic)


def add_minion_checks(
    cluster: ClusterContext,
    result: PreflightResult,
    nodes: Sequence[NodeSpec],
    preparations: Mapping[str, Preparation],
    removed: str = "",
    unique: Container[str] = (),
) -> PreflightResult:
    """Run the deployment's own checks, and search for copies of all but the ``unique`` hosts."""
    rejections = run_deployment_checks(cluster, nodes, preparations)
    queried = {node.name: node.address for node in nodes if node.name not in unique}
    survey = duplicates.find_duplicates(cluster, queried, removed=removed)
    copies = _describe_duplicates(survey, nodes)
    # The response to the deployment's checks may have been that of the copy.
    rejections = [finding for finding in rejections if finding.node not in copies]
    return replace(
        result,
        findings=(*result.findings, *copies.values(), *rejections),
        unique_hosts=result.unique_hosts | (survey.responsive - copies.keys()),
    )


def _describe_duplicates(
    survey: duplicates.Survey, nodes: Sequence[NodeSpec]
) -> dict[str, findings.Finding]:
    """Return an error, which cannot be skipped, for each name that another machine uses."""
    return {
        node.name: findings.Finding(
            node.name,
            CheckName.STALE_NODE.value,
            found=conflict.description,
            wanted="one machine with this name",
            hint=conflict.hint,
            code=conflict.code,
        )
        for node in nodes
        if (conflict := survey.find_conflict(node))
    }


def find_missing_files(
    cluster: ClusterContext, settings: Settings, files: Mapping[str, Sequence[str]]
) -> dict[str, list[str] | UnreachableError]:
    """Return which of the given files are missing on each host, using one SSH call per host.

    Both ``files`` and the result are keyed by node name. An empty directory counts as missing. A
    host's result is an UnreachableError instead of a list if SSH fails, or if the SSH user lacks
    root privileges, without which the list could be wrong.
    """
    sources = read_source_overrides(cluster)
    nodes = [settings.nodes[name] for name in files]
    targets = roster.build_ssh_targets(nodes, roster.build_settings(cluster.opts, settings))

    def find_on_host(target: Target) -> list[str]:
        request: FactsRequest = {
            "leftovers": list(files[target.name]),
            "sources": sources.get(target.name) or {},
        }
        facts = _gather_facts(cluster.ssh(), target, request, settings)
        existing = facts.get("leftovers")
        if facts.get("uid") != 0 or not isinstance(existing, list):
            raise UnreachableError(
                f"the account {target.user} may not read the files of the node",
                code="root-required",
                node=target.name,
                hint="declare ssh:sudo for this node",
            )
        return [path for path in files[target.name] if path not in existing]

    return process.run_on_all(targets, find_on_host, settings.ssh_parallel)


def gather_facts_and_check_hosts(
    client: SshClient,
    nodes: Sequence[NodeSpec],
    settings: Settings,
    cluster_facts: ClusterFacts,
    targets: Sequence[Target],
    clock: Clock,
    minions: Minions | None = None,
    sources: Mapping[str, HostReadOverrides] = {},
) -> PreflightResult:
    """Gather the facts of every host over SSH, and run the preflight checks.

    While the facts script runs, the existing etcd nodes test their connections to the new
    ones. That test is a Salt job started through ``minions``, and is skipped if ``minions`` is
    None. ``sources`` is for test labs: it overrides, by node name, what the script reads on a host.
    """
    thresholds = settings.thresholds
    cluster_facts = _exclude_new_nodes(cluster_facts, nodes)
    new_members = {node.name: node.address for node in nodes if node.is_etcd}
    nodes_by_name = {node.name: node for node in nodes}
    requests = {
        node.name: build_request(
            node, cluster_facts, thresholds, new_members, sources.get(node.name)
        )
        for node in nodes
    }

    def gather(target: Target) -> CheckContext:
        facts = _gather_facts(client, target, requests[target.name], settings)
        node = nodes_by_name[target.name]
        host = CheckContext(node, facts, {}, clock.now(), cluster_facts, thresholds=thresholds)
        skipped = settings.get_skipped_checks(target.name)
        bgp = copy = dnf = None
        if CheckName.BGP not in skipped:
            bgp = probe_bgp_port(host, lambda each: _gather_facts(client, target, each, settings))
        if CheckName.PACKAGES not in skipped:
            copy = trials.try_copy(client, target, host, settings.ssh_timeout)
        if CheckName.REPOSITORIES not in skipped:
            dnf = trials.try_dnf(client, target, host, settings.ssh_timeout)
        return replace(host, bgp=bgp, copy=copy, dnf=dnf)

    # New etcd members listen only briefly, and all of them must do so while the existing members
    # are connecting. So the script is started on their hosts first, and on all of them at once.
    etcd_first = sorted(targets, key=lambda target: target.name not in new_members)
    max_parallel = max(settings.ssh_parallel, len(new_members))
    log.debug("gathering facts from %d hosts, %d at a time", len(targets), max_parallel)
    window = settings.ssh_timeout + thresholds.etcd_window_s
    wait_for_peers = probe_peer_ports(
        minions, list(cluster_facts.etcd_peers), list(new_members.values()), window, clock
    )
    responses = process.run_on_all(etcd_first, gather, max_parallel)
    connectivity = wait_for_peers()
    unreachable = {}
    all_host_facts: dict[str, HostFacts] = {}
    hosts = []
    for target in targets:
        host = responses[target.name]
        if isinstance(host, UnreachableError):
            unreachable[target.name] = host
            continue
        all_host_facts[host.name] = host.facts
        start = host.now - (host.facts.get("elapsed") or 0.0)
        inbound = connectivity.get_results(
            host.node.address, start, start + thresholds.etcd_window_s
        )
        hosts.append(replace(host, all_host_facts=all_host_facts, inbound=inbound))
    all_findings = findings.run_checks(hosts, settings.get_skipped_checks)
    log.debug(
        "checked %d hosts: %d findings, %d hosts unreachable",
        len(hosts),
        len(all_findings),
        len(unreachable),
    )
    former_nodes = {host.name for host in hosts if host.is_already_deployed and has_kubelet(host)}
    return PreflightResult(
        all_host_facts, unreachable, tuple(all_findings), frozenset(former_nodes)
    )


def _exclude_new_nodes(cluster_facts: ClusterFacts, nodes: Sequence[NodeSpec]) -> ClusterFacts:
    """An interrupted run may have created the Nodes of ``nodes``, but they serve no client yet."""
    names = {node.name for node in nodes}
    addresses = {node.address for node in nodes}
    endpoints = tuple(
        endpoint
        for endpoint in cluster_facts.endpoints
        if endpoint.check != CheckName.API or endpoint.host not in addresses
    )
    etcd_peers = {
        name: address for name, address in cluster_facts.etcd_peers.items() if name not in names
    }
    return replace(cluster_facts, endpoints=endpoints, etcd_peers=etcd_peers)


def read_source_overrides(cluster: ClusterContext) -> Mapping[str, HostReadOverrides]:
    """Return what a test lab makes the facts script read instead, by node name."""
    return read_extension_options(cluster.opts).get("probe_sources") or {}


def _gather_facts(
    client: SshClient, target: Target, request: FactsRequest, settings: Settings
) -> HostFacts:
    """Raise UnreachableError if stdout has no valid facts, or has other text as well."""
    timeout = settings.ssh_timeout + settings.thresholds.probe_timeout_s
    result = client.run_script(target, host_facts, json.dumps(request), timeout)
    if result.response is None:
        raise _diagnose_script_failure(client, target, result, settings.ssh_timeout)
    facts = cast("HostFacts", result.require(FACTS_SCHEMA))
    if result.other_lines:
        raise build_error(target, ssh.build_noise_failure(target, "\n".join(result.other_lines)))
    return facts


def _diagnose_script_failure(
    client: SshClient, target: Target, result: ScriptResult, timeout: float
) -> UnreachableError:
    """This takes a second SSH call, so it is only done after a failure."""
    log.debug("node %s: the host returned no facts; diagnosing SSH", target.name)
    diagnosis = ssh.check_ssh(client, [target], timeout)[target.name]
    if isinstance(diagnosis, UnreachableError):
        return diagnosis
    return result.build_error(
        "log in by hand, run python3 and read its output", code="host-inspection-failed"
    )
