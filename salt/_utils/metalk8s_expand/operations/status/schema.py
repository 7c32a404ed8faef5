"""The JSON form of the results of ``status`` and ``health``. The keys are a public interface."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypedDict

from metalk8s_expand.cluster.certificates.expiry import ExpirySummary
from metalk8s_expand.cluster.config.cluster_values import SourcedValueData
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.deployments.interface.traits import SaltenvData
from metalk8s_expand.operations.queue.rules import RequestData
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import ErrorData, ExpandError
from metalk8s_expand.platform.messages import Problem, ProblemData
from metalk8s_expand.runs.reports.render import HistoryEntry
from metalk8s_expand.runs.reports.report import MemberData


class NodeState(StrEnum):
    # The pillar declares the node, but it has no Node object.
    NOT_REGISTERED = "not registered"
    # The Node object exists, but no kubelet has reported for it yet.
    NOT_DEPLOYED = "registered, not deployed"
    # The active run is working on the node.
    IN_PROGRESS = "in progress"
    NOT_READY = "not ready"
    # The cordon is the node's only problem.
    CORDONED = "cordoned"
    READY = "ready"
    # The Node object is being deleted.
    TERMINATING = termination.STATE


class NodeCount(TypedDict):
    """The size of a group of Nodes, and how many of them are Ready and not terminating."""

    total: int
    ready: int


class NodesSummary(NodeCount):
    # The same counts by role. A Node counts toward each of its roles.
    roles: dict[str, NodeCount]


class Section(TypedDict):
    """A part of the overview. If it could not be read, its values are None or empty."""

    # Why the section could not be read, or None if it was read.
    unknown: str | None


class EtcdSummary(Section):
    members: list[MemberData]
    voters: int | None
    # The number of healthy voters.
    healthy: int | None
    # The number of voters that make a quorum.
    needed: int | None
    # How many more voters may fail before the quorum is lost.
    failures: int | None
    # The name of the leader.
    leader: str | None
    # The size of the largest member's database, in bytes.
    db_size: int | None
    # The names of active alarms, such as NOSPACE.
    alarms: list[str]
    # Messages about alarms, learners and unhealthy members.
    problems: list[str]
    problem_details: list[ProblemData]


class ApiServersSummary(Section):
    """Which API servers are endpoints of the ``kubernetes`` Service."""

    # The number of Nodes with the master role.
    total: int
    # The names of the Nodes whose API server is a ready endpoint.
    answering: list[str]
    # The names of the other master Nodes.
    missing: list[str]


class DnsSummary(Section):
    # The number of ready Pods.
    ready: int | None
    # The desired number of replicas.
    wanted: int | None
    # The names of the nodes that run the ready Pods.
    nodes: list[str]


class LockSummary(Section):
    """Who holds the lock. The holder's details are None if it is free."""

    held: bool | None
    # The run ID.
    run: str | None
    command: str | None
    user: str | None
    host: str | None
    # When the lock was acquired, in RFC 3339 format, by the holder's clock.
    since: str | None
    # When the lock was last renewed, in the same form.
    renewed: str | None
    # False if the holder was killed. The next run then takes over the lock.
    alive: bool | None


class OverviewData(TypedDict):
    """The summary of the cluster with which ``status`` and ``health`` begin."""

    nodes: NodesSummary
    etcd: EtcdSummary
    api_servers: ApiServersSummary
    dns: DnsSummary
    # The names of the Nodes whose API proxy is out of date: it does not list every API server.
    proxies_behind: list[str]
    lock: LockSummary


class NodeStatusData(TypedDict):
    # A value of ``NodeState``.
    state: str
    roles: list[str]
    problems: list[str]
    problem_details: list[ProblemData]


class DeclaredNodeStatusData(NodeStatusData):
    # None if the node is not deployed, or if certificates were not requested.
    certificates: ExpirySummary | None
    # Whether the host is prepared for this declaration, and not deployed yet.
    prepared: bool


class PreparedHostData(TypedDict):
    """What a host was prepared for. The host itself is not contacted."""

    version: str
    roles: list[str]
    address: str
    # False if the preparation did not finish, or if its minion key is no longer accepted.
    complete: bool
    # Why a declared host has to be prepared again, if it does.
    outdated: str | None


class FailureFields(TypedDict, total=False):
    """The keys that a result has only if the command failed."""

    # The exit code of ``salt-run``.
    retcode: int
    error: ErrorData


class StatusData(FailureFields):
    overview: OverviewData
    # The declared nodes, by name.
    nodes: dict[str, DeclaredNodeStatusData]
    # By node name. It includes undeclared nodes.
    certificates: dict[str, ExpirySummary]
    # The Nodes that the pillar does not declare, such as the bootstrap node.
    undeclared: dict[str, NodeStatusData]
    # By node name. It includes partly prepared and undeclared hosts.
    prepared_hosts: dict[str, PreparedHostData]
    # The nodes that Salt's reactor has asked to add and that are still waiting, oldest first.
    queue: list[RequestData]
    # The IDs of recent runs, oldest first.
    runs: list[str]
    history: list[HistoryEntry]
    configuration: ConfigurationData
    # The saltenvs that have MetalK8s's own deployment, by name.
    saltenvs: dict[str, SaltenvData]


class KubeconfigSummary(TypedDict):
    """``platform.kubernetes.kubeconfig`` does I/O, so this module cannot import its type."""

    path: str
    context: str | None
    # The setting that selected it.
    source: str


class ConfigurationData(TypedDict):
    kubeconfig: KubeconfigSummary
    cluster: dict[str, SourcedValueData]
    problems: list[str]
    problem_details: list[ProblemData]


class HealthData(FailureFields):
    """The result of ``health``. If the cluster is unhealthy, ``error`` lists its problems."""

    healthy: bool
    # The number of declared nodes.
    nodes: int
    # The number of declared nodes that were checked.
    checked: int
    # Those of them whose hosts are prepared, and have not joined yet.
    prepared: list[str]
    warnings: list[str]
    warning_details: list[ProblemData]
    # What the checks did not cover.
    untested: list[str]
    untested_details: list[ProblemData]
    overview: OverviewData
    # By node name.
    certificates: dict[str, ExpirySummary]
    history: list[HistoryEntry]


class Health(NamedTuple):
    """The result of ``health``, and the messages in it as they were before their serialization."""

    data: HealthData
    error: ExpandError | None
    warnings: Sequence[Problem]
    untested: Sequence[Problem]
