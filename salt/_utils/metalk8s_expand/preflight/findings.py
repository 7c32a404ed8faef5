"""Run the preflight checks on the facts of all hosts and collect the findings.

The checks have names, like those of kubeadm. All of them run before the preflight fails, and each
can be skipped by name. ``request`` asks a host for the facts that the checks need.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.config.check_names import CheckName
from metalk8s_expand.console.names import format_names
from metalk8s_expand.errors import ExpandError, PreflightError, UnreachableError
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight.checks import existing_nodes, registry
from metalk8s_expand.preflight.checks.context import (
    ERROR,
    UNKNOWN,
    WARNING,
    CheckContext,
    CheckFailure,
    ClusterFacts,
    UnknownFactError,
    index_duplicates,
)
from metalk8s_expand.preflight.checks.registry import Check
from metalk8s_expand.sanitize import sanitize

CHECKS: Mapping[str, Check] = {name.value: registry.CHECKS[name] for name in CheckName}
STALE_NODE = "stale-node"
HINT = "fix these hosts, or continue without them with skip_failed=True; nothing was changed"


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
            object.__setattr__(self, key, sanitize(getattr(self, key)))

    def __str__(self) -> str:
        return (
            f"node {self.node}: {self.check}: found {self.found}, wanted {self.wanted};"
            f" {self.remedy}"
        )

    def as_dict(self) -> dict[str, str]:
        return dict(self.__dict__)


def run_checks(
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


def find_terminating(nodes: Iterable[NodeSpec], cluster: ClusterFacts) -> dict[str, Finding]:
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


def select_errors(all_findings: Iterable[Finding]) -> list[Finding]:
    """Return the findings that stop an expansion."""
    return [finding for finding in all_findings if finding.severity == ERROR]


def _failure(host: CheckContext, name: str, check: Check) -> CheckFailure | None:
    """Return what a check finds, or None if it passes.

    An exception in the check is itself an error, so the other checks still run.
    """
    try:
        return check(host)
    except UnknownFactError as untold:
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
        broken = [item.node for item in select_errors(self.findings)]
        return tuple(dict.fromkeys([*self.unreachable, *broken]))

    @property
    def reasons(self) -> dict[str, str]:
        """The reasons why the run must not change a node, by node."""
        reasons = {name: error.message for name, error in self.unreachable.items()}
        for item in select_errors(self.findings):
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
        problems += [str(item) for item in select_errors(self.findings)]
        if self.unreachable:
            message = f"not every host can be reached: {format_names(tuple(self.unreachable))}"
            return UnreachableError(message, hint=HINT, problems=problems)
        if problems:
            message = f"not every host meets the requirements: {format_names(self.failed)}"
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
