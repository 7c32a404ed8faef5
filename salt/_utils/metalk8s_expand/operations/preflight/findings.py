"""Run the preflight checks on the facts of all hosts and collect the findings.

A finding is the result of a check that did not pass on a host: an error, a warning or "unknown". As
in kubeadm, every check has a name by which it can be skipped, and all checks run even if one fails.
Three conflicts cannot be skipped: a host that is already a node under another name, one that is not
the prepared machine, and a Node that is being deleted. The module ``facts_request`` determines
which facts are gathered for the checks.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal, TypedDict

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.checks import identity
from metalk8s_expand.operations.preflight.checks.context import (
    REGISTERED,
    Check,
    CheckContext,
    CheckFailure,
    ClusterFacts,
    HostFacts,
    Severity,
    UnknownFactError,
)
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.errors import ErrorData, ExpandError, PreflightError, UnreachableError
from metalk8s_expand.platform.messages import Hint, Problem, Text, build_command, serialize_commands
from metalk8s_expand.platform.sanitize import sanitize

# All checks by name, in the order in which they run.
CHECKS: Mapping[str, Check] = {name.value: REGISTERED[name] for name in CheckName}
# These show that a deployment takes nothing from another cluster or node, so they must pass. All
# others only predict whether it will work.
OWNERSHIP_CHECKS = (CheckName.LEFTOVERS, CheckName.STALE_NODE)

HostOutcome = Literal["passed", "failed", "unreachable"]


class FindingData(TypedDict):
    """The JSON form of a ``Finding``."""

    node: str
    check: str
    code: str
    found: str
    wanted: str
    remedy: str
    # The commands in ``remedy``.
    commands: list[str]
    severity: str


class PreflightData(TypedDict):
    """The JSON form of a ``PreflightResult``."""

    hosts: dict[str, HostOutcome]
    findings: list[FindingData]
    # The SSH error of each host that could not be checked.
    unreachable: dict[str, ErrorData]
    retcode: int


@dataclass(frozen=True)
class Finding:
    """The result of a preflight check that did not pass on one host."""

    node: str
    # The name of the check.
    check: str
    # The actual state of the host.
    found: str
    # The required state.
    wanted: str
    # How to fix the host.
    hint: Text
    severity: Severity = Severity.ERROR
    # Identifies the cause for programs. Defaults to the name of the check.
    code: str = ""

    def __post_init__(self) -> None:
        # These strings quote facts from the host, which are untrusted.
        for key in ("found", "wanted"):
            object.__setattr__(self, key, sanitize(getattr(self, key)))
        object.__setattr__(self, "hint", Hint(self.hint).transform(sanitize))
        object.__setattr__(self, "code", self.code or self.check)

    @classmethod
    def from_failure(cls, node: str, check: str, failure: CheckFailure) -> Finding:
        found, wanted, code = failure.found, failure.wanted, failure.code or check
        return cls(node, check, found, wanted, failure.hint, failure.severity, code)

    def __str__(self) -> str:
        return str(self.as_problem)

    @property
    def as_problem(self) -> Problem:
        message = Hint(f"{self.check}: {self.found} (expected: {self.wanted}); ", self.hint)
        return Problem(self.code, message, self.node, f"node {self.node}: ")

    def as_dict(self) -> FindingData:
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
        findings += _check_host(
            dataclasses.replace(host, index=index), get_skipped_checks(host.name)
        )
    return findings


def _check_host(host: CheckContext, skipped: Collection[str]) -> list[Finding]:
    # Malformed facts are reported by the checks that read them.
    with suppress(AttributeError, TypeError):
        if renamed := identity.check_renamed(host):
            return [Finding.from_failure(host.name, CheckName.STALE_NODE.value, renamed)]
        host = dataclasses.replace(host, replaced_node=identity.find_replaced_node(host))
    failures = {}
    for name in CHECKS:
        if name not in skipped and (failure := run_check(host, name)):
            failures[name] = failure
    preparation = host.cluster.preparations.get(host.name)
    is_other = preparation and preparation.has_other_machine_id(host.facts.get("machine_id"))
    if is_other and CheckName.STALE_NODE not in failures:
        return [describe_other_machine(host.name)]
    return [
        Finding.from_failure(host.name, name, failure)
        for name, failure in failures.items()
        if not _is_explained(failure, failures)
    ]


def run_check(host: CheckContext, name: str) -> CheckFailure | None:
    """Run one check. An unexpected exception becomes a failure, so the other checks still run."""
    try:
        return CHECKS[name](host)
    except UnknownFactError as error:
        if name in OWNERSHIP_CHECKS:
            advice = Hint(
                error.hint or "repair what makes its files hang or unreadable, such as a mount",
                f"; if you know that this host is {host.name} or unused, add {name} to"
                " preflight:skip in the declaration; then run the same command again",
            )
            wanted = "proof that nothing else uses the host or its name"
            return CheckFailure(error.message, wanted, advice, explained_by=(CheckName.PRIVILEGE,))
        hint = error.hint or f"check it by hand, or add {name} to preflight:skip in the declaration"
        return CheckFailure(
            error.message, "a known value", hint, Severity.UNKNOWN, error.explained_by
        )
    except Exception as error:
        return CheckFailure(
            f"the check itself failed: {tracebacks.record(error)}",
            "a result",
            f"please report this bug; to continue, add {name} to preflight:skip in the declaration",
            code=f"{name}-internal-error",
        )


def _is_explained(failure: CheckFailure, failures: Mapping[str, CheckFailure]) -> bool:
    """Return whether a failure of at least the same severity reports the root cause."""
    sufficient = {Severity.ERROR}
    if failure.severity != Severity.ERROR:
        sufficient.add(Severity.WARNING)
    causes = [failures[name] for name in failure.explained_by if name in failures]
    return any(cause.severity in sufficient for cause in causes)


def find_terminating(nodes: Iterable[NodeSpec], cluster: ClusterFacts) -> dict[str, Finding]:
    """Return a preflight error for each node whose Node object is being deleted, by node name."""
    findings = {}
    for node in nodes:
        existing = cluster.nodes.get(node.name)
        # ``termination`` is only set while the Node is being deleted.
        if existing and (node_obj := existing.status.terminating):
            findings[node.name] = Finding(
                node.name,
                CheckName.STALE_NODE.value,
                found=termination.describe(node_obj).text,
                wanted="a Node that is not being deleted",
                hint=Hint(termination.build_hint(node_obj), "; then run ", node.command()),
                code="stale-node-terminating",
            )
    return findings


def describe_other_machine(name: str) -> Finding:
    """Return the error, which cannot be skipped, for a host that is not the prepared one."""
    return Finding(
        name,
        CheckName.STALE_NODE.value,
        found="another minion key or machine ID",
        wanted="the machine that was prepared",
        hint=Hint("correct the address, or start over: ", build_command("remove_node", name)),
        code="stale-node-name-taken",
    )


def select_errors(findings: Iterable[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.severity == Severity.ERROR]


@dataclass(frozen=True)
class PreflightResult:
    """The result of running the preflight checks on a set of hosts."""

    # The facts of the hosts that responded, by node name.
    facts: Mapping[str, HostFacts] = field(default_factory=dict)
    # The errors of the hosts that could not be checked, by node name.
    unreachable: Mapping[str, ExpandError] = field(default_factory=dict)
    findings: tuple[Finding, ...] = ()
    # The hosts that have a kubelet from an earlier deployment of their node.
    former_nodes: frozenset[str] = frozenset()
    # The hosts whose minion has responded, and whose name no other machine uses.
    unique_hosts: frozenset[str] = frozenset()
    # When the checks began, and how many seconds they took. All hosts are checked together.
    started: float = 0.0
    elapsed: float = 0.0

    @property
    def failed(self) -> tuple[str, ...]:
        """The nodes that must not be deployed: those that are unreachable or have an error."""
        with_errors = [finding.node for finding in select_errors(self.findings)]
        return tuple(dict.fromkeys([*self.unreachable, *with_errors]))

    @property
    def reasons(self) -> dict[str, str]:
        """A one-line explanation for each failed node, by node name."""
        reasons = {name: error.message for name, error in self.unreachable.items()}
        for finding in select_errors(self.findings):
            reason = f"{finding.check}: {finding.found}"
            earlier = reasons.get(finding.node)
            reasons[finding.node] = f"{earlier}; {reason}" if earlier else reason
        return reasons

    @property
    def retcode(self) -> int:
        """The exit code. Warnings and unknown facts never fail the preflight."""
        if self.unreachable:
            return UnreachableError.retcode
        return PreflightError.retcode if self.failed else 0

    def error(self) -> ExpandError | None:
        """Return one error that lists the problems of all hosts, or None if all hosts pass."""
        problems = [error.as_problem for error in self.unreachable.values()]
        problems += [finding.as_problem for finding in select_errors(self.findings)]
        hint = "follow the advice for each host"
        # Skipping only helps if another host is left, so the commands for one node lack it.
        if self.facts.keys() - set(self.failed):
            hint += ", or continue without them with skip_failed=True"
        hint += "; nothing was changed"
        if self.unreachable:
            message = f"not every host can be reached: {format_names(tuple(self.unreachable))}"
            return UnreachableError(message, code="hosts-unreachable", hint=hint, problems=problems)
        if problems:
            message = f"not every host meets the requirements: {format_names(self.failed)}"
            return PreflightError(message, hint=hint, problems=problems)
        return None

    @property
    def outcomes(self) -> dict[str, HostOutcome]:
        outcomes: dict[str, HostOutcome] = dict.fromkeys(self.facts, "passed")
        for name in self.failed:
            outcomes[name] = "unreachable" if name in self.unreachable else "failed"
        return outcomes

    def as_dict(self) -> PreflightData:
        return {
            "hosts": self.outcomes,
            "findings": [finding.as_dict() for finding in self.findings],
            "unreachable": {name: error.as_dict() for name, error in self.unreachable.items()},
            "retcode": self.retcode,
        }


class _RequiredHostData(TypedDict):
    # The duration of the SSH call.
    seconds: float
    # The version of the host's Python.
    python: str
    # The path of that Python.
    interpreter: str


class ReachableHostData(_RequiredHostData, total=False):
    """A host on which salt-ssh will work."""

    # Set if that Python is too old, but the master's pre-flight script will install a newer one.
    note: str


class HostKeyData(TypedDict):
    """One SSH host key."""

    type: str
    # The key in the format of the pillar's ssh:host_key.
    key: str
    fingerprint: str


class ScannedHostData(TypedDict):
    """The SSH host keys that one host presents."""

    host: str
    port: int
    # "same" if the host key in the pillar is one of ``keys``, else "other". None if unset.
    declared: Literal["same", "other"] | None
    # Whether its minion vouches for the first key, and no declared or known key contradicts it.
    verified: bool
    keys: list[HostKeyData]
    # The node's pillar entry with the first key filled in, as one line of YAML.
    line: str
