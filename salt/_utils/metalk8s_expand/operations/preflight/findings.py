"""Run the checks on the facts of the hosts, and sum their findings up in the preflight's result.

As in kubeadm, all checks run even if one fails, and each can be skipped by its name. Only the
conflicts with another machine or Node cannot be skipped.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, TypedDict

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.operations.preflight.checks import identity
from metalk8s_expand.operations.preflight.checks.context import (
    REGISTERED,
    Check,
    CheckContext,
    CheckFailure,
    HostFacts,
    Severity,
    UnknownFactError,
)
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.errors import ErrorData, ExpandError, PreflightError, UnreachableError
from metalk8s_expand.platform.messages import Hint, Notice, Text, build_command, serialize_commands
from metalk8s_expand.platform.sanitize import sanitize

CHECKS: Mapping[str, Check] = {name.value: REGISTERED[name] for name in CheckName}
# These show that a deployment takes nothing from another cluster or node, so they must pass. All
# others only predict whether it will work.
OWNERSHIP_CHECKS = (CheckName.LEFTOVERS, CheckName.STALE_NODE)
STALE_NODE = CheckName.STALE_NODE.value


@dataclass(frozen=True)
class Finding:
    """A check that did not pass on a host."""

    node: str
    check: str
    found: str
    wanted: str
    hint: Text
    severity: Severity = Severity.ERROR
    # Defaults to the name of the check.
    code: str = ""

    def __post_init__(self) -> None:
        # The texts quote facts from the host, which are untrusted.
        object.__setattr__(self, "found", sanitize(self.found))
        object.__setattr__(self, "wanted", sanitize(self.wanted))
        object.__setattr__(self, "hint", Hint(self.hint).transform(sanitize))
        object.__setattr__(self, "code", self.code or self.check)

    @classmethod
    def from_failure(cls, node: str, check: str, failure: CheckFailure) -> Finding:
        code = failure.code or check
        return cls(node, check, failure.found, failure.wanted, failure.hint, failure.severity, code)

    def __str__(self) -> str:
        return str(self.as_notice)

    @property
    def summary(self) -> str:
        return f"{self.check}: {self.found} (expected: {self.wanted})"

    @property
    def as_notice(self) -> Notice:
        message = Hint(self.summary, "; ", self.hint)
        return Notice(self.code, message, self.node, f"node {self.node}: ")

    def as_dict(self) -> dict[str, Any]:
        return {
            "node": self.node,
            "check": self.check,
            "code": self.code,
            "found": self.found,
            "wanted": self.wanted,
            "remedy": str(self.hint),
            "commands": serialize_commands(self.hint),
            "severity": self.severity.value,
        }


def run_checks(
    hosts: Sequence[CheckContext],
    get_skipped_checks: Callable[[str], Collection[str]] = lambda node_name: (),
) -> list[Finding]:
    """Return the findings by host and check, without those whose root cause another reports."""
    index = identity.build_index(hosts)
    findings = []
    for host in hosts:
        findings += _check_host(replace(host, index=index), get_skipped_checks(host.name))
    return findings


def _check_host(host: CheckContext, skipped: Collection[str]) -> list[Finding]:
    # Malformed facts are reported by the checks that read them.
    with suppress(AttributeError, TypeError):
        if renamed := identity.check_renamed(host):
            return [Finding.from_failure(host.name, STALE_NODE, renamed)]
        host = replace(host, replaced_node=identity.find_replaced_node(host))
    failures = {
        name: failure
        for name in CHECKS
        if name not in skipped and (failure := run_check(host, name))
    }
    preparation = host.cluster.preparations.get(host.name)
    is_other = preparation and preparation.has_other_machine_id(host.facts.get("machine_id"))
    if is_other and STALE_NODE not in failures:
        return [describe_other_machine(host.name)]

    def is_explained(failure: CheckFailure) -> bool:
        causes = {failures[name].severity for name in failure.explained_by if name in failures}
        # A warning must not hide an error, or the host would pass.
        return Severity.ERROR in causes or (
            Severity.WARNING in causes and failure.severity != Severity.ERROR
        )

    return [
        Finding.from_failure(host.name, name, failure)
        for name, failure in failures.items()
        if not is_explained(failure)
    ]


def run_check(host: CheckContext, name: str) -> CheckFailure | None:
    """Never raises, so that the other checks still run."""
    skip = f"add {name} to preflight:skip in the declaration"
    try:
        return CHECKS[name](host)
    except UnknownFactError as error:
        if name in OWNERSHIP_CHECKS:
            hint = Hint(
                error.hint or "repair what makes its files hang or unreadable, such as a mount",
                f"; if you know that this host is {host.name} or unused, {skip}",
            )
            wanted = "proof that nothing else uses the host or its name"
            return CheckFailure(error.message, wanted, hint, explained_by=(CheckName.PRIVILEGE,))
        hint = Hint(error.hint or f"check it by hand, or {skip}")
        return CheckFailure(
            error.message, "a known value", hint, Severity.UNKNOWN, error.explained_by
        )
    except Exception as error:
        found = f"the check itself failed: {tracebacks.record(error)}"
        hint = Hint(f"please report this bug; to continue, {skip}")
        return CheckFailure(found, "a result", hint, code=f"{name}-internal-error")


def describe_other_machine(name: str) -> Finding:
    return Finding(
        name,
        STALE_NODE,
        found="another minion key or machine ID",
        wanted="the machine that was prepared",
        hint=Hint("correct the address, or start over: ", build_command("remove_node", name)),
        code="stale-node-name-taken",
    )


def select_errors(findings: Iterable[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.severity == Severity.ERROR]


class PreflightData(TypedDict):
    """The JSON form of a ``PreflightResult``."""

    hosts: dict[str, str]
    findings: list[dict[str, Any]]
    unreachable: dict[str, ErrorData]
    retcode: int


@dataclass(frozen=True)
class PreflightResult:
    """What the preflight found on all hosts. Every key is a node's name."""

    facts: Mapping[str, HostFacts] = field(default_factory=dict)
    unreachable: Mapping[str, ExpandError] = field(default_factory=dict)
    findings: tuple[Finding, ...] = ()
    # The hosts that have a kubelet from an earlier deployment of their node.
    former_nodes: frozenset[str] = frozenset()
    # The hosts whose minion has responded, and whose name no other machine uses.
    unique_hosts: frozenset[str] = frozenset()
    started: float = 0.0
    elapsed: float = 0.0

    @property
    def reasons(self) -> dict[str, str]:
        """Why each node must not be deployed. Warnings and unknown facts stop none."""
        reasons = {name: [error.message] for name, error in self.unreachable.items()}
        for finding in select_errors(self.findings):
            reasons.setdefault(finding.node, []).append(f"{finding.check}: {finding.found}")
        return {name: "; ".join(texts) for name, texts in reasons.items()}

    @property
    def failed(self) -> tuple[str, ...]:
        return tuple(self.reasons)

    @property
    def outcomes(self) -> dict[str, str]:
        return {
            **dict.fromkeys(self.facts, "passed"),
            **dict.fromkeys(self.failed, "failed"),
            **dict.fromkeys(self.unreachable, "unreachable"),
        }

    @property
    def retcode(self) -> int:
        error = self.error()
        return error.retcode if error else 0

    def error(self) -> ExpandError | None:
        """Return one error with the problems of all hosts, or None if they pass."""
        if not self.failed:
            return None
        problems = [error.as_notice for error in self.unreachable.values()]
        problems += [finding.as_notice for finding in select_errors(self.findings)]
        hint = "follow the advice for each host"
        # Skipping only helps if another host is left, so the commands for one node lack it.
        if "passed" in self.outcomes.values():
            hint += ", or continue without them with skip_failed=True"
        hint += "; nothing was changed"
        if self.unreachable:
            message = f"not every host can be reached: {format_names(list(self.unreachable))}"
            return UnreachableError(message, code="hosts-unreachable", hint=hint, problems=problems)
        message = f"not every host meets the requirements: {format_names(self.failed)}"
        return PreflightError(message, hint=hint, problems=problems)

    def as_dict(self) -> PreflightData:
        return {
            "hosts": self.outcomes,
            "findings": [finding.as_dict() for finding in self.findings],
            "unreachable": {name: error.as_dict() for name, error in self.unreachable.items()},
            "retcode": self.retcode,
        }
