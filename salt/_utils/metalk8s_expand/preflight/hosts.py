"""Check over SSH that the hosts of an expansion meet the requirements; report all problems."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.salt.master import read_extension_options
from metalk8s_expand.clients.salt.minions import Minions
from metalk8s_expand.clients.ssh import process
from metalk8s_expand.clients.ssh.command import CommandResult, run_script
from metalk8s_expand.clients.ssh.diagnosis import build_error
from metalk8s_expand.clients.ssh.failures import SSHFailure
from metalk8s_expand.clients.ssh.target import Target
from metalk8s_expand.cluster import roster
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.console.grouping import MAX_UNGROUPED
from metalk8s_expand.console.names import format_names
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.parsing.schema import find_schema_error
from metalk8s_expand.preflight import findings, ssh
from metalk8s_expand.preflight.checks.context import CheckContext, ClusterFacts
from metalk8s_expand.preflight.cluster_facts import API, collect_cluster_facts
from metalk8s_expand.preflight.facts_request import build_request
from metalk8s_expand.preflight.findings import PreflightResult
from metalk8s_expand.preflight.peer_ports import PeerConnectivity, probe_peer_ports
from metalk8s_expand.remote import host_facts
from metalk8s_expand.runs.steps import HOST_CHECKS

Facts = dict[str, Any]
# The facts of a host and the time of its answer.
TimedFacts = tuple[Facts, float]


def show_hosts(progress: Callable[[str, str, str], None], nodes: Sequence[NodeSpec]) -> None:
    """Show which hosts the preflight asks; many of them in one line."""
    if len(nodes) > MAX_UNGROUPED:
        names = format_names([node.name for node in nodes])
        progress("", HOST_CHECKS, f"asking {len(nodes)} hosts: {names}")
        return
    for node in nodes:
        progress(node.name, HOST_CHECKS, f"asking {node.ssh.host}")


def run_host_preflight(
    world: ClusterContext,
    nodes: Sequence[NodeSpec],
    settings: Settings,
    clock: Clock,
    progress: Callable[[str, str, str], None],
) -> PreflightResult:
    """Collect the facts of these nodes' hosts and check them together with the existing cluster.

    ``metalk8s_expand:probe_sources`` of the master's configuration replaces files of a host by
    others, by node name: for labs whose hosts share one machine.
    """
    show_hosts(progress, nodes)
    names = [node.name for node in nodes]
    cluster_facts = collect_cluster_facts(world, settings, names)
    # Nothing on its host can make a terminating Node deployable, so the host is not checked.
    terminating = findings.find_terminating(nodes, cluster_facts)
    nodes = [node for node in nodes if node.name not in terminating]
    targets = roster.build_ssh_targets(nodes, roster.build_access(world.opts, settings))
    sources = read_extension_options(world.opts).get("probe_sources") or {}
    peers = Minions(world.opts)
    result = collect_host_facts(nodes, settings, cluster_facts, targets, clock, peers, sources)
    return replace(result, findings=(*terminating.values(), *result.findings))


def find_missing_files(
    world: ClusterContext, declared: Settings, files: Mapping[str, Sequence[str]]
) -> dict[str, list[str] | UnreachableError]:
    """Return which of these files each host lacks, by node name, in one SSH call each.

    A directory without entries counts as absent. Without root, the answer would be wrong, so it is
    an error.
    """
    sources = read_extension_options(world.opts).get("probe_sources") or {}
    nodes = [declared.nodes[name] for name in files]
    targets = roster.build_ssh_targets(nodes, roster.build_access(world.opts, declared))
    script = Path(host_facts.__file__).read_text(encoding="utf-8")

    def attempt(target: Target) -> list[str]:
        asked = {"leftovers": list(files[target.name]), "sources": sources.get(target.name) or {}}
        timeout = declared.ssh_timeout + declared.thresholds.probe_timeout_s
        answer = run_script(target, script, json.dumps(asked), timeout)
        facts = _facts(target, answer, declared.ssh_timeout)
        if facts.get("uid") != 0 or not isinstance(facts.get("leftovers"), list):
            raise UnreachableError(
                f"the account {target.user} may not read the files of the node",
                node=target.name,
                hint="declare ssh:sudo for this node",
            )
        return [path for path in files[target.name] if path not in facts["leftovers"]]

    return process.run_on_all(targets, attempt, declared.ssh_parallel)


def collect_host_facts(
    nodes: Sequence[NodeSpec],
    settings: Settings,
    cluster_facts: ClusterFacts,
    targets: Sequence[Target],
    clock: Clock,
    peers: Minions | None = None,
    sources: Mapping[str, Mapping[str, Any]] = {},
) -> PreflightResult:
    """Run one self-contained probe on every host, in one SSH call each.

    Meanwhile ``peers``, the minions of the etcd members, try to reach the new members. ``sources``
    replaces files of a host by others, by node name.
    """
    thresholds = settings.thresholds
    cluster_facts = _without(cluster_facts, nodes)
    joining = {node.name: node.address for node in nodes if node.is_etcd}
    arguments = {}
    for node in nodes:
        others = {name: address for name, address in joining.items() if name != node.name}
        replaced = sources.get(node.name) or {}
        asked = build_request(node, cluster_facts, thresholds, others, replaced)
        arguments[node.name] = json.dumps(asked)
    source = Path(host_facts.__file__).read_text(encoding="utf-8")

    def attempt(target: Target) -> TimedFacts:
        timeout = settings.ssh_timeout + thresholds.probe_timeout_s
        answer = run_script(target, source, arguments[target.name], timeout)
        return _facts(target, answer, settings.ssh_timeout), clock.now()

    # New members listen for a while. They must listen at the same time, within the time of the
    # peers.
    first = sorted(targets, key=lambda target: target.name not in joining)
    window = settings.ssh_timeout + thresholds.etcd_window_s
    peer_result = probe_peer_ports(
        peers, list(cluster_facts.etcd_peers), list(joining.values()), window, clock
    )
    answers = process.run_on_all(first, attempt, max(settings.ssh_parallel, len(joining)))
    in_order = {target.name: answers[target.name] for target in targets}
    return _judged(nodes, in_order, cluster_facts, peer_result(), settings)


def _judged(
    nodes: Sequence[NodeSpec],
    answers: Mapping[str, TimedFacts | UnreachableError],
    cluster_facts: ClusterFacts,
    connectivity: PeerConnectivity,
    settings: Settings,
) -> PreflightResult:
    unreachable = {
        name: answer for name, answer in answers.items() if isinstance(answer, UnreachableError)
    }
    timed = {
        name: answer for name, answer in answers.items() if not isinstance(answer, UnreachableError)
    }
    facts = {name: own for name, (own, _) in timed.items()}
    hosts = []
    for node in nodes:
        if node.name not in timed:
            continue
        own, now = timed[node.name]
        since = now - (own.get("elapsed") or 0.0)
        until = since + settings.thresholds.etcd_window_s
        hosts.append(
            CheckContext(
                node,
                own,
                facts,
                now=now,
                surroundings=cluster_facts,
                inbound=connectivity.of(node.address, since, until),
                thresholds=settings.thresholds,
            )
        )
    return PreflightResult(facts, unreachable, tuple(findings.run_checks(hosts, settings.skipped)))


def _without(cluster_facts: ClusterFacts, nodes: Sequence[NodeSpec]) -> ClusterFacts:
    """Return the cluster facts without these nodes.

    The remains of an interrupted run serve no client yet.
    """
    names, addresses = {node.name for node in nodes}, {node.address for node in nodes}
    endpoints, peers = cluster_facts.endpoints, cluster_facts.etcd_peers
    return replace(
        cluster_facts,
        endpoints=tuple(one for one in endpoints if one.check != API or one.host not in addresses),
        etcd_peers={name: address for name, address in peers.items() if name not in names},
    )


def _facts(target: Target, answer: CommandResult, timeout: float) -> Facts:
    """Return the facts that the probe prints.

    Raises UnreachableError with the cause when it prints none, or when there is other output.
    """
    facts: Facts | None = host_facts.answer(answer.stdout)  # type: ignore[no-untyped-call]
    if facts is None:
        raise _silence(target, answer, timeout)
    if problem := find_schema_error(facts, host_facts.ANSWER, "its answer"):
        raise UnreachableError(
            f"the probe's facts cannot be used: {problem}",
            node=target.name,
            hint="log in by hand, and find the program that replaces python3 or its output",
        )
    lines = answer.stdout.splitlines()
    noise = "\n".join(
        line for line in lines if line.strip() and not line.startswith(host_facts.MARK)
    )
    if noise:
        raise build_error(
            target,
            SSHFailure(
                "shell-noise", f"the login shell of {target.user} prints on stdout: {noise[:200]!r}"
            ),
        )
    return facts


def _silence(target: Target, answer: CommandResult, timeout: float) -> UnreachableError:
    """Return why the probe did not run.

    The diagnosis takes another call, so that healthy hosts need none.
    """
    result = ssh.check_ssh([target], timeout)[target.name]
    if isinstance(result, UnreachableError):
        return result
    output = answer.stderr.strip() or answer.stdout.strip() or "no output"
    return UnreachableError(
        f"the probe ended with {answer.returncode}: {output[:300]}",
        node=target.name,
        hint="log in by hand, run python3 and read its output",
        log="journalctl --unit ssh --unit sshd on the host",
    )
