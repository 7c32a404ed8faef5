"""Run the preflight checks on the facts of all hosts and collect the findings.

The checks have names, like those of kubeadm. All of them run before the preflight fails, and each
can be skipped by name. ``request`` asks a host for the facts that the checks need.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product
from typing import Any

from metalk8s_expand.domain.checks import (
    context,
    existing_nodes,
    firewall,
    leftovers,
    links,
    network,
    repositories,
    resources,
    software,
    system,
)
from metalk8s_expand.domain.checks.context import (
    ERROR,
    UNKNOWN,
    WARNING,
    Check,
    CheckContext,
    CheckFailure,
    ClusterFacts,
    Facts,
    FactUnknown,
    index_duplicates,
)
from metalk8s_expand.domain.checks.packet_filter.nftables import CLUSTER_TABLES
from metalk8s_expand.domain.checks.packet_filter.rules import CLUSTER_CHAINS
from metalk8s_expand.domain.checks.thresholds import Thresholds
from metalk8s_expand.domain.node.name_ranges import listed
from metalk8s_expand.domain.node.spec import Node
from metalk8s_expand.domain.parsing.addresses import parsed
from metalk8s_expand.errors import ExpandError, PreflightError, UnreachableError, foreign

FSYNC_WRITES, FSYNC_SECONDS = 500, 3

# The request for a host whose node is unknown. The saltenv of a node may have other lists.
QUESTIONS: Mapping[str, Any] = {
    "modules": system.MODULES,
    "sysctls": system.SYSCTLS,
    "directories": resources.DIRECTORIES,
    "packages": software.asked_packages(None),
    "services": software.asked_services(None),
    "leftovers": leftovers.LEFTOVERS,
}
__all__ = [
    "CHECKS", "ERROR", "NAMES", "QUESTIONS", "UNKNOWN", "WARNING", "CheckContext",
    "Facts", "Finding", "errors", "findings", "request",
]  # fmt: skip

# The checks run and the findings are reported in this order.
SUBJECTS = [
    module.__name__
    for module in (system, resources, software, repositories, network, links, firewall, leftovers)
]
CHECKS: Mapping[str, Check] = dict(
    sorted(context.CHECKS.items(), key=lambda item: SUBJECTS.index(item[1].__module__))
)
NAMES = tuple(CHECKS)
STALE_NODE = "stale-node"
HINT = "fix these hosts, or continue without them with skip_failed=True; nothing was changed"


def request(
    node: Node,
    surroundings: ClusterFacts,
    thresholds: Thresholds,
    joining: Mapping[str, str] = {},
    sources: Mapping[str, Any] = {},
) -> dict[str, Any]:
    """Return the argument of the probe as a JSON object.

    ``joining`` holds the addresses of the other new etcd nodes by name; these listen at the same
    time. ``sources`` redirects paths of the host and shifts its clock, for hosts that share one
    machine.
    """
    others = [one for one in surroundings.endpoints if one.host != node.address]
    places = [(one.host, one.port) for one in others]
    # The API servers stand for all Nodes.
    api_servers = [one.host for one in others if one.check == "api" and parsed(one.host)]
    lists = surroundings.lists.get(node.version)
    route = None
    if surroundings.service_cidr:
        services = ipaddress.ip_network(surroundings.service_cidr)
        route = str(services[min(1, services.num_addresses - 1)])
    asked = {
        **QUESTIONS,
        "packages": software.asked_packages(lists),
        "services": software.asked_services(lists),
        "ports": software.asked_ports(lists, node.roles),
        "node": node.name,
        "seconds": thresholds.probe_timeout_s,
        "timeout": thresholds.connect_timeout_s,
        "connect": places,
        "paths": [*dict.fromkeys(api_servers)],
        "filters": firewall.get_ip_version(node.address),
        "cluster_rules": {"tables": CLUSTER_TABLES, "chains": CLUSTER_CHAINS},
        "resolve": sorted({host for host, _ in places if parsed(host) is None}),
        "route": route,
        "sources": dict(sources),
    }
    if lists is not None:
        asked["repositories"] = {
            "channels": repositories.CHANNELS,
            "packages": repositories.OS_PACKAGES,
        }
    if surroundings.workload_mtu and (peers := links.select_peers(node, surroundings)):
        asked["workload_paths"] = {"peers": peers, "mtu": surroundings.workload_mtu}
    if node.is_etcd:
        asked.update(_etcd_request(node, surroundings, thresholds, joining, places))
    return json.loads(json.dumps(asked))  # type: ignore[no-any-return]


def _etcd_request(
    node: Node,
    surroundings: ClusterFacts,
    thresholds: Thresholds,
    joining: Mapping[str, str],
    places: Sequence[tuple[str, int]],
) -> dict[str, Any]:
    members = [address for name, address in surroundings.etcd_peers.items() if name != node.name]
    newcomers = [address for name, address in joining.items() if name != node.name]
    return {
        "connect": [*dict.fromkeys([*places, *product(members, network.ETCD_PORTS)])],
        "retry": [*product([one for one in newcomers if one not in members], network.ETCD_PORTS)],
        "listen": {
            "address": node.address,
            "ports": network.ETCD_PORTS,
            "peers": [*dict.fromkeys([*members, *newcomers])],
        },
        "window": thresholds.etcd_window_s,
        "fsync": {"path": resources.ETCD, "writes": FSYNC_WRITES, "seconds": FSYNC_SECONDS},
    }


@dataclass(frozen=True)
class Finding:
    """What one check found on one host, what it wanted, and the remedy."""

    node: str
    check: str
    found: str
    wanted: str
    remedy: str
    severity: str = ERROR

    def __post_init__(self) -> None:
        # The facts come from a host.
        for key in ("found", "wanted", "remedy"):
            object.__setattr__(self, key, foreign(getattr(self, key)))

    def __str__(self) -> str:
        return (
            f"node {self.node}: {self.check}: found {self.found}, wanted {self.wanted};"
            f" {self.remedy}"
        )

    def as_dict(self) -> dict[str, str]:
        return dict(self.__dict__)


def findings(
    hosts: Sequence[CheckContext], skipped: Callable[[str], Collection[str]] = lambda name: ()
) -> list[Finding]:
    """Return every finding on every host, in the order of hosts and checks.

    ``skipped`` returns the names of the checks to skip for a node's name.
    """
    everyone = index_duplicates(hosts)
    all_findings = []
    for host in hosts:
        left_out = skipped(host.name)
        known = dataclasses.replace(host, census=everyone)
        # Malformed facts are reported by the checks that read them.
        with suppress(AttributeError, TypeError):
            if renamed := existing_nodes.check_renamed(known):
                all_findings.append(_make_finding(host.name, STALE_NODE, renamed))
                continue
            known = dataclasses.replace(known, replaces=existing_nodes.find_replaced_node(known))
        failures = {}
        for name, check in CHECKS.items():
            if name not in left_out and (failure := _failure(known, name, check)):
                failures[name] = failure
        for name, failure in failures.items():
            if not _is_explained(failure, failures):
                all_findings.append(_make_finding(host.name, name, failure))
    return all_findings


def _make_finding(node: str, name: str, failure: CheckFailure) -> Finding:
    return Finding(node, name, failure.found, failure.wanted, failure.remedy, failure.severity)


def _is_explained(failure: CheckFailure, failures: Mapping[str, CheckFailure]) -> bool:
    """Return whether another check reports the cause. A warning never hides an error."""
    sufficient = (ERROR,) if failure.severity == ERROR else (ERROR, WARNING)
    causes = [failures[name] for name in failure.explained_by if name in failures]
    return any(cause.severity in sufficient for cause in causes)


def find_terminating(nodes: Iterable[Node], cluster: ClusterFacts) -> dict[str, Finding]:
    """Return the only finding of each node whose Node is terminating, by name."""
    terminating = {}
    for node in nodes:
        existing = cluster.nodes.get(node.name)
        if existing and existing.owner.termination:
            terminating[node.name] = Finding(
                node.name,
                STALE_NODE,
                found=existing.owner.termination.problem,
                wanted="a Node that is not being deleted",
                remedy=f"{existing.owner.termination.advice}; then run {node.command()}",
            )
    return terminating


def errors(all_findings: Iterable[Finding]) -> list[Finding]:
    """Return the findings that stop an expansion."""
    return [finding for finding in all_findings if finding.severity == ERROR]


def _failure(host: CheckContext, name: str, check: Check) -> CheckFailure | None:
    """Return what a check finds, or None if it passes.

    An exception in the check is itself an error, so the other checks still run.
    """
    try:
        return check(host)
    except FactUnknown as untold:
        remedy = untold.remedy or f"check it by hand, or skip this check (preflight:skip: {name})"
        return CheckFailure(untold.what, "a known value", remedy, UNKNOWN, untold.explained_by)
    except Exception as exc:
        return CheckFailure(
            f"the check itself failed: {exc!r}",
            "an answer",
            f"report this defect; preflight:skip: {name} skips the check",
        )


@dataclass(frozen=True)
class PreflightResult:
    """Facts and errors by node name, and the findings of all checks on all hosts."""

    facts: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    unreachable: Mapping[str, ExpandError] = field(default_factory=dict)
    findings: tuple[Finding, ...] = ()

    @property
    def failed(self) -> tuple[str, ...]:
        """The nodes that the run must not change."""
        broken = [item.node for item in errors(self.findings)]
        return tuple(dict.fromkeys([*self.unreachable, *broken]))

    @property
    def reasons(self) -> dict[str, str]:
        """The reasons why the run must not change a node, by node."""
        reasons = {name: error.message for name, error in self.unreachable.items()}
        for item in errors(self.findings):
            reason = f"{item.check}: found {item.found}"
            earlier = reasons.get(item.node)
            reasons[item.node] = f"{earlier}; {reason}" if earlier else reason
        return reasons

    @property
    def retcode(self) -> int:
        """The exit code; warnings and unknown facts never fail the preflight."""
        if self.unreachable:
            return UnreachableError.retcode
        return PreflightError.retcode if self.failed else 0

    def error(self) -> ExpandError | None:
        """Return one error with all problems of all hosts, or None if all hosts pass.

        It is an UnreachableError if any host is unreachable, otherwise a PreflightError.
        """
        problems = [error.as_problem for error in self.unreachable.values()]
        problems += [str(item) for item in errors(self.findings)]
        if self.unreachable:
            message = f"not every host can be reached: {listed(tuple(self.unreachable))}"
            return UnreachableError(message, hint=HINT, problems=problems)
        if problems:
            message = f"not every host meets the requirements: {listed(self.failed)}"
            return PreflightError(message, hint=HINT, problems=problems)
        return None

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-ready mapping of host outcomes, findings, SSH errors and the exit code."""
        outcomes = {
            **dict.fromkeys(self.facts, "passed"),
            **dict.fromkeys(self.failed, "failed"),
            **dict.fromkeys(self.unreachable, "unreachable"),
        }
        return {
            "hosts": outcomes,
            "findings": [item.as_dict() for item in self.findings],
            "unreachable": {name: error.as_dict() for name, error in self.unreachable.items()},
            "retcode": self.retcode,
        }
