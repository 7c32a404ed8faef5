"""Parse the declaration strictly, returning valid settings or reporting all problems."""

from __future__ import annotations

import dataclasses
import ipaddress
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.cluster.certificates import expiry
from metalk8s_expand.cluster.certificates.expiry import ExpiryThresholds
from metalk8s_expand.cluster.config import cluster_values
from metalk8s_expand.cluster.config import preflight as thresholds
from metalk8s_expand.cluster.config.cluster_values import ClusterConfiguration, SourcedValue
from metalk8s_expand.cluster.config.node_entry import (
    NodeDefaults,
    parse_defaults,
    parse_node,
    parse_skipped_checks,
)
from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.cluster.etcd import snapshot_policy
from metalk8s_expand.cluster.etcd.snapshot_policy import SnapshotSettings
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.parsing import addresses, scalars
from metalk8s_expand.platform.parsing.reader import Problems, Reader, suggest

PILLAR = "metalk8s_expand"
INVALID_ARGUMENTS_MESSAGE = "the arguments are invalid; nothing was changed"

MISSING_VERSION_HINT = (
    f"set it here or in {PILLAR}:defaults:version: the cluster reports no version"
)
_FIX_HINT = "fix these problems, then run the same command again"
MAX_PARALLEL_LIMIT = 100
# Policy for a host without a declared host key: known_hosts must contain the key (known), or SSH
# adds it there at the first connection (accept-new).
HOST_KEYS_KNOWN = "known"
HOST_KEYS_ACCEPT_NEW = "accept-new"


# The top-level keys that hold one value. ``Settings`` has their defaults.
_SCALARS: Mapping[str, Callable[[object], object]] = {
    "max_parallel": scalars.integer(1, MAX_PARALLEL_LIMIT),
    "deploy_timeout": scalars.integer(1, 86400),
    "learner_timeout": scalars.integer(300, 86400),
    "adjust_deployment": scalars.boolean,
    "canary": scalars.boolean,
    "ssh_timeout": scalars.integer(1, 600),
    "ssh_parallel": scalars.integer(1, 256),
    "host_keys": scalars.one_of(HOST_KEYS_KNOWN, HOST_KEYS_ACCEPT_NEW),
    "probe_image": scalars.text,
}

# For each network: its key in the declaration, its name in messages, and its key in the cluster's
# configuration.
NETWORKS = (
    ("pod_cidr", "Pod", cluster_values.POD),
    ("service_cidr", "Service", cluster_values.SERVICE),
)


@dataclass(frozen=True)
class Settings:
    """The parsed declaration: the nodes and options under the pillar key ``metalk8s_expand``.

    pillar/metalk8s_expand.schema.json describes each key in full.
    """

    # The nodes by name, in declaration order. Until ``complete_settings`` has run, a node's version
    # is empty unless the declaration sets one.
    nodes: Mapping[str, NodeSpec] = field(default_factory=dict)
    defaults: NodeDefaults = field(default_factory=NodeDefaults)
    # How many hosts are prepared, or workers deployed, at a time.
    max_parallel: int = 10
    # Seconds allowed for deploying one node.
    deploy_timeout: int = 1800
    # Seconds for a new etcd member on MetalK8s to start and receive the database.
    learner_timeout: int = 300
    # Whether to skip or replace the states of MetalK8s's deploy_node orchestration that would
    # disrupt the running cluster.
    adjust_deployment: bool = True
    # Whether one node joins alone, as a test of the Pod network, before the remaining new nodes.
    # This applies when the new nodes outnumber the existing ones.
    canary: bool = True
    # Seconds allowed for one SSH connection.
    ssh_timeout: int = 10
    # How many hosts are contacted over SSH at a time.
    ssh_parallel: int = 32
    # How to treat an unknown SSH host key: HOST_KEYS_KNOWN or HOST_KEYS_ACCEPT_NEW.
    host_keys: str = HOST_KEYS_KNOWN
    pod_cidr: str | None = None
    service_cidr: str | None = None
    # The minion that signs the cluster's certificates. Set by ``complete_settings``.
    ca_minion: str = ""
    # The cluster's configuration according to the master's files. Set by ``complete_settings``.
    cluster: ClusterConfiguration | None = None
    # The image of the test Pods that the argument ``probe=True`` starts, or None to use an image
    # that is already on the nodes.
    probe_image: str | None = None
    # The preflight checks to skip on all nodes.
    skip: tuple[str, ...] = ()
    thresholds: Thresholds = field(default_factory=Thresholds)
    # Additional preflight checks to skip, by node name.
    node_skip: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    etcd_snapshot: SnapshotSettings = field(default_factory=SnapshotSettings)
    # How close to expiry a certificate may get before ``health`` warns or fails.
    certificates: ExpiryThresholds = field(default_factory=ExpiryThresholds)

    @property
    def key_directory(self) -> str:
        return self.defaults.key_directory

    def get_skipped_checks(self, name: str) -> frozenset[str]:
        return frozenset((*self.skip, *self.node_skip.get(name, ())))

    def node(self, name: str) -> NodeSpec:
        """Return the node of this name. Raises SettingsError if the pillar does not list it."""
        return self.select_nodes([name])[0]

    def select_nodes(self, names: Iterable[str] | None, hint: str | None = None) -> list[NodeSpec]:
        """Return the named nodes in declaration order, or all nodes if ``names`` is None.

        Raises SettingsError that lists the names that are not declared, with this ``hint``.
        """
        if names is None:
            return list(self.nodes.values())
        requested = dict.fromkeys(names)
        unknown = [name for name in requested if name not in self.nodes]
        if unknown:
            problems = [
                InvalidField(f"{PILLAR}:nodes", name, "is not declared", suggest(name, self.nodes))
                for name in unknown
            ]
            subject = "this node" if len(unknown) == 1 else "these nodes"
            raise SettingsError(
                f"the declaration does not list {subject}",
                code="node-not-declared",
                node=", ".join(unknown),
                hint=hint,
                problems=problems,
            )
        return [node for name, node in self.nodes.items() if name in requested]


def parse(pillar: object) -> Settings:
    """Parse the declaration. Raises SettingsError that lists all problems."""
    settings, problems = parse_with_problems(pillar)
    if error := build_pillar_error(problems):
        raise error
    return settings


def parse_valid_nodes(pillar: object) -> tuple[Settings, Problems]:
    """Parse the pillar key ``metalk8s_expand``, drop invalid nodes, and also return all problems.

    This is for commands that must work despite a mistake in the pillar, since one bad entry says
    nothing about the others. Two nodes with the same address are both dropped.
    """
    settings, problems = parse_with_problems(pillar)
    if not problems:
        return settings, problems
    # The second and third parts of a path identify the entry, for example ("nodes", "worker-1").
    invalid_entries = {tuple(problem.path.split(":")[1:3]) for problem in problems}
    address_counts = Counter(node.address for node in settings.nodes.values())
    valid = {}
    for name, node in settings.nodes.items():
        if ("nodes", name) in invalid_entries or ("profiles", node.profile) in invalid_entries:
            continue
        if address_counts[node.address] == 1:
            valid[name] = node
    return dataclasses.replace(settings, nodes=valid), problems


def parse_with_problems(pillar: object) -> tuple[Settings, Problems]:
    """Parse the declaration without raising. Invalid values are replaced with defaults."""
    problems: Problems = []
    reader = Reader(pillar, PILLAR, problems)
    defaults = parse_defaults(reader)
    pod_cidr, service_cidr = _parse_networks(reader.section("networks"))
    entries = reader.section("nodes")
    nodes = {}
    node_skip = {}
    for name in entries.keys(scalars.node_name):
        node, skipped_checks = parse_node(entries.section(name), name, defaults)
        nodes[name] = node
        if skipped_checks:
            node_skip[name] = skipped_checks
    preflight = reader.section("preflight")
    skip = parse_skipped_checks(preflight)
    limits = thresholds.parse_thresholds(preflight.section("thresholds"))
    preflight.finish()
    values: dict[str, Any] = {
        key: reader.take(key, parser, getattr(Settings, key)) for key, parser in _SCALARS.items()
    }
    settings = Settings(
        **values,
        nodes=nodes,
        defaults=defaults,
        pod_cidr=pod_cidr,
        service_cidr=service_cidr,
        skip=skip,
        thresholds=limits,
        node_skip=node_skip,
        etcd_snapshot=snapshot_policy.parse_settings(reader.section("etcd_snapshot")),
        certificates=expiry.parse_expiry_thresholds(reader.section("certificates")),
    )
    reader.finish()
    _validate_addresses(settings, f"{PILLAR}:nodes", settings.nodes, problems)
    return settings, problems


def with_node(settings: Settings, name: str, overrides: Mapping[str, object]) -> Settings:
    """Return the settings plus a node that ``add_node`` defines through command-line arguments.

    ``overrides`` has the same keys as a node entry in the pillar, and None values are ignored. If
    the pillar already declares the node, passing any override raises SettingsError.
    """
    given = {key: value for key, value in overrides.items() if value is not None}
    if name in settings.nodes and not given:
        return settings
    problems: Problems = []
    reader = Reader(given, f"add_node:{name}", problems)
    reader.try_parse("add_node", name, scalars.node_name, "")
    node, skip = parse_node(reader, name, settings.defaults)
    if not node.version and "version" not in reader:
        reader.reject("version", "is missing", MISSING_VERSION_HINT)
    if name in settings.nodes:
        hint = "change it there, or omit the arguments"
        duplicate = InvalidField(f"{PILLAR}:nodes", name, "is already in the declaration", hint)
        # Do not report missing keys, which the pillar provides. Invalid ones may be typos.
        invalid_arguments = [problem for problem in problems if problem.value is not None]
        problems = [duplicate, *invalid_arguments]
        raise_problems(INVALID_ARGUMENTS_MESSAGE, problems, name, code="node-already-declared")
    extended = dataclasses.replace(
        settings,
        nodes={**settings.nodes, name: dataclasses.replace(node, arguments=given)},
        node_skip={**settings.node_skip, name: skip},
    )
    _validate_addresses(extended, "add_node", [name], problems)
    raise_problems(INVALID_ARGUMENTS_MESSAGE, problems, name, code="invalid-argument")
    return extended


def with_max_parallel(settings: Settings, value: object) -> Settings:
    """Apply the command-line argument ``max_parallel``, if given. May raise SettingsError."""
    if value is None:
        return settings
    problems: Problems = []
    reader = Reader({}, "max_parallel", problems)
    number = reader.try_parse(reader.path, value, scalars.integer(1, MAX_PARALLEL_LIMIT), 1)
    raise_problems(INVALID_ARGUMENTS_MESSAGE, problems, code="invalid-argument")
    return dataclasses.replace(settings, max_parallel=number)


def _parse_networks(reader: Reader) -> tuple[str | None, str | None]:
    pod_cidr = reader.take("pod_cidr", scalars.cidr, None)
    service_cidr = reader.take("service_cidr", scalars.cidr, None)
    if pod_cidr and service_cidr:
        pod_family = addresses.get_family(pod_cidr)
        service_family = addresses.get_family(service_cidr)
        if pod_family != service_family:
            message = f"is {service_family}, but pod_cidr {pod_cidr} is {pod_family}"
            hint = "write networks of one family"
            reader.add_problem(reader.get_path("service_cidr"), service_cidr, message, hint)
    reader.finish()
    return pod_cidr, service_cidr


def _validate_addresses(
    settings: Settings, path: str, names: Iterable[str], problems: Problems
) -> None:
    """Append a problem for each named node whose address or SSH endpoint is not usable.

    Both must be unique. The address must also be outside the Pod and Service networks, and of the
    same IP family.
    """
    names_to_check = set(names)
    node_addresses = {name: node.address for name, node in settings.nodes.items()}
    # An SSH host that equals the node's address is already covered by the address check.
    ssh_endpoints = {
        name: f"{node.ssh.host} port {node.ssh.port}"
        for name, node in settings.nodes.items()
        if node.ssh.host != node.address
    }
    for key, values in (("address", node_addresses), ("ssh:host", ssh_endpoints)):
        first_user: dict[str, str] = {}
        for name, value in values.items():
            owner = first_user.setdefault(value, name)
            if value and owner != name and name in names_to_check:
                hint = f"{owner} already uses it: give each node its own"
                problems.append(InvalidField(f"{path}:{name}:{key}", value, "is not unique", hint))
    for name, node in settings.nodes.items():
        if name in names_to_check:
            problems.extend(find_network_problems(settings, f"{path}:{name}:address", node))


def find_network_problems(settings: Settings, path: str, node: NodeSpec) -> Iterator[InvalidField]:
    """Yield problems if a node's IP is in the Pod or Service network, or of another IP family."""
    for label, network in (("Pod", settings.pod_cidr), ("Service", settings.service_cidr)):
        if not network or not node.address:
            continue
        if problem := addresses.find_family_problem(node.address, label, network):
            hint = "use the host's address of that family, or correct metalk8s_expand:networks"
            yield InvalidField(path, node.address, problem, hint)
        if ipaddress.ip_address(node.address) in ipaddress.ip_network(network):
            message = f"is inside the {label} network {network}"
            yield InvalidField(path, node.address, message, "use the host's control-plane address")


def raise_problems(
    message: str, problems: Problems, node: str | None = None, *, code: str | None = None
) -> None:
    if problems:
        raise SettingsError(message, code=code, node=node, problems=problems, hint=_FIX_HINT)


def build_pillar_error(problems: Problems) -> SettingsError | None:
    if not problems:
        return None
    message = "the declaration is invalid; nothing was changed"
    return SettingsError(message, code="invalid-declaration", problems=problems, hint=_FIX_HINT)


# Fill in settings that the operator omitted, using the cluster's own configuration.
#
# The cluster provides the version, the Pod and Service networks, and the CA minion.


def complete_settings(
    declared: Settings,
    cluster: ClusterConfiguration,
    read_version: Callable[[], SourcedValue | None],
) -> Settings:
    """Take the omitted version and networks from the cluster, and validate the result.

    ``read_version`` asks the API, and is not called if the pillar sets a default version.
    """
    contradictions = list(find_contradictions(declared, cluster))
    raise_problems(
        "the declaration contradicts the cluster", contradictions, code="network-mismatch"
    )
    fallbacks = cluster
    if not declared.defaults.version and (api_version := read_version()):
        fallbacks = cluster.with_value(cluster_values.VERSION, api_version)
    completed = fill_defaults(declared, fallbacks)
    problems: Problems = []
    for name, node in completed.nodes.items():
        path = f"{PILLAR}:nodes:{name}"
        if not node.version:
            missing = InvalidField(f"{path}:version", None, "is missing", MISSING_VERSION_HINT)
            problems.append(missing)
        # Check the address again, now that the cluster's own networks are known.
        problems.extend(find_network_problems(completed, f"{path}:address", node))
    raise_problems("the declaration is not complete", problems, code="invalid-declaration")
    return dataclasses.replace(completed, cluster=cluster)


def fill_defaults(declared: Settings, cluster: ClusterConfiguration) -> Settings:
    """Like ``complete_settings``, without the validation."""
    version = declared.defaults.version or cluster.single(cluster_values.VERSION)
    return dataclasses.replace(
        declared,
        nodes={
            name: node if node.version else dataclasses.replace(node, version=version)
            for name, node in declared.nodes.items()
        },
        defaults=dataclasses.replace(declared.defaults, version=version or None),
        pod_cidr=declared.pod_cidr or cluster.single(cluster_values.POD) or None,
        service_cidr=declared.service_cidr or cluster.single(cluster_values.SERVICE) or None,
        ca_minion=cluster.single(cluster_values.CA_MINION),
    )


def list_declared_values(declared: Settings) -> ClusterConfiguration:
    """Return the networks and default version that the operator's pillar sets, with their paths."""
    values = {}
    for name, _, key in NETWORKS:
        cidr = getattr(declared, name)
        if cidr:
            values[key] = SourcedValue((cidr,), f"{PILLAR}:networks:{name}")
    if declared.defaults.version:
        source = f"{PILLAR}:defaults:version"
        values[cluster_values.VERSION] = SourcedValue((declared.defaults.version,), source)
    return ClusterConfiguration(values)


def find_contradictions(
    declared: Settings, cluster: ClusterConfiguration
) -> Iterator[InvalidField]:
    for name, label, key in NETWORKS:
        declared_cidr = getattr(declared, name)
        actual = cluster.values.get(key)
        if declared_cidr and actual and declared_cidr not in actual.items:
            message = f"is not the {label} network of the cluster, which is {actual}"
            hint = "remove the key, or correct it"
            yield InvalidField(f"{PILLAR}:networks:{name}", declared_cidr, message, hint)
