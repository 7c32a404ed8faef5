"""The keys of the declaration, and the settings that they give together with the cluster's own."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from metalk8s_expand.cluster.certificates.expiry import ExpiryThresholds
from metalk8s_expand.cluster.config import cluster_values, node_entry, preflight
from metalk8s_expand.cluster.config.cluster_values import ClusterConfiguration, SourcedValue
from metalk8s_expand.cluster.config.node_entry import NODE_KEYS, NodeDefaults
from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.cluster.etcd import snapshot_policy
from metalk8s_expand.cluster.etcd.snapshot_policy import SnapshotSettings
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import Text
from metalk8s_expand.platform.parsing import addresses, scalars
from metalk8s_expand.platform.parsing.reader import (
    Entries,
    Key,
    OneOf,
    ParsedMapping,
    Problems,
    join_names,
    list_keys,
    setting,
    suggest_names,
    try_parse,
)
from metalk8s_expand.platform.parsing.scalars import Integer

PILLAR = "metalk8s_expand"
INVALID_ARGUMENTS_MESSAGE = "the arguments are invalid; nothing was changed"
MAX_PARALLEL_LIMIT = 100
HOST_KEYS_KNOWN = "known"
HOST_KEYS_ACCEPT_NEW = "accept-new"

_FIX_HINT = "fix these problems, then run the same command again"
_VERSION_HINT = f"set it here or in {PILLAR}:defaults:version: the cluster reports no version"
_PARALLEL = Integer(1, MAX_PARALLEL_LIMIT)
_DAYS = Integer(0, 3_650)
# Each network's key in the declaration, name in messages, and key in the cluster's configuration.
_NETWORKS = (
    ("pod_cidr", "Pod", cluster_values.POD),
    ("service_cidr", "Service", cluster_values.SERVICE),
)


@dataclass(frozen=True)
class Settings:
    """The parsed declaration. ``KEYS`` describes the fields that are not made by ``setting``."""

    # In declaration order. Until ``complete_settings`` has run, a node's version may be empty.
    nodes: Mapping[str, NodeSpec] = field(default_factory=dict)
    defaults: NodeDefaults = field(default_factory=NodeDefaults)
    max_parallel: int = setting(
        10,
        _PARALLEL,
        "How many hosts are prepared, or workers added or removed, at a time. The argument of the"
        " same name overrides it for one run. One control-plane node can join concurrently. The"
        " master prepares or deploys at most one node fewer than its `worker_threads`, which means"
        " 11 with MetalK8s's default of 12. It also needs a CPU core for every 5 nodes, and 200 MB"
        " of memory for each. A run lowers the value to fit, and `plan` says what to raise.",
    )
    deploy_timeout: int = setting(
        1800, Integer(1, 86400), "Timeout in seconds for deploying one node."
    )
    learner_timeout: int = setting(
        300,
        Integer(300, 86400),
        "Timeout in seconds for a new etcd member on MetalK8s to start and receive the database."
        " The wait is part of the node's deployment.",
    )
    adjust_deployment: bool = setting(
        True,
        scalars.boolean,
        "Whether to keep MetalK8s's `deploy_node` from disturbing the cluster. With `false` it runs"
        " unchanged: it kills the controller managers after each node, restarts CoreDNS after each"
        " infra node, adds each etcd member as a voter, and uncordons each node before it is"
        " verified.",
    )
    canary: bool = setting(
        True,
        scalars.boolean,
        "Whether one node joins first, and has to reach the existing Pods, if the new nodes"
        " outnumber the existing ones. It applies only where MetalK8s monitors the Pod network.",
    )
    ssh_timeout: int = setting(
        10,
        Integer(1, 600),
        "Timeout in seconds for one SSH connection. Connecting and receiving the banner may take"
        " half of it, up to 10 seconds. The preflight response may take three times as long.",
    )
    ssh_parallel: int = setting(
        32, Integer(1, 256), "How many hosts are contacted over SSH at a time."
    )
    host_keys: str = setting(
        HOST_KEYS_KNOWN,
        OneOf((HOST_KEYS_KNOWN, HOST_KEYS_ACCEPT_NEW)),
        "Policy for hosts without a declared key. `known`: the key must be in `known_hosts`."
        " `accept-new`: the key is added there on first contact, and any other key is rejected from"
        " then on.",
    )
    pod_cidr: str | None = None
    service_cidr: str | None = None
    # The minion that signs the cluster's certificates. Set by ``complete_settings``.
    ca_minion: str = ""
    # What the master's files say about the cluster. Set by ``complete_settings``.
    cluster: ClusterConfiguration | None = None
    probe_image: str | None = setting(
        None,
        scalars.text,
        "Image for the Pod test. It needs a shell, `wget`, and busybox's `httpd`, `nginx` or"
        " `socat`. The default works offline: on MetalK8s it is the nginx image of the node's API"
        " proxy (or MetalK8s's utility image if that Pod is missing), and otherwise the `busybox`"
        " image in `metalk8s:cluster:images`.",
    )
    skip: tuple[str, ...] = ()
    thresholds: Thresholds = field(default_factory=Thresholds)
    # Additional preflight checks to skip, by node name.
    node_skip: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    etcd_snapshot: SnapshotSettings = field(default_factory=SnapshotSettings)
    certificates: ExpiryThresholds = field(default_factory=ExpiryThresholds)

    @property
    def key_directory(self) -> str:
        return self.defaults.key_directory

    def get_skipped_checks(self, name: str) -> frozenset[str]:
        return frozenset((*self.skip, *self.node_skip.get(name, ())))

    def node(self, name: str) -> NodeSpec:
        return self.select_nodes([name])[0]

    def select_nodes(self, names: Iterable[str] | None, hint: Text | None = None) -> list[NodeSpec]:
        """Return these nodes, or all, in declaration order. ``hint`` is for an undeclared name."""
        requested = dict.fromkeys(self.nodes if names is None else names)
        if problems := self.find_undeclared(requested):
            subject = "this node" if len(problems) == 1 else "these nodes"
            raise SettingsError(
                f"the declaration does not list {subject}",
                code="node-not-declared",
                node=join_names([str(problem.value) for problem in problems]),
                hint=hint,
                problems=problems,
            )
        return [node for name, node in self.nodes.items() if name in requested]

    def find_undeclared(self, names: Iterable[str]) -> Problems:
        unknown = (name for name in names if name not in self.nodes)
        return [
            InvalidField(f"{PILLAR}:nodes", name, "is not declared", hint)
            for name, hint in suggest_names(unknown, self.nodes).items()
        ]


_NETWORK_KEYS = {
    name: Key(scalars.cidr, f"The {label} network. Defaults to the cluster's.")
    for name, label, _ in _NETWORKS
}
_PREFLIGHT_KEYS = {
    "skip": Key(preflight.CHECK_LIST, "Names of checks to skip on all nodes."),
    "thresholds": Key(
        preflight.THRESHOLD_KEYS,
        "Limits that the checks apply. A per-role threshold is a mapping of `master`, `etcd`,"
        " `infra`, `node` and `registry`, and a node must meet the highest value among its roles.",
    ),
}
_CERTIFICATE_KEYS = {
    "error_days": Key(
        _DAYS, "`health` fails if a certificate has fewer days left.", ExpiryThresholds().error
    ),
    "warning_days": Key(
        _DAYS, "`health` warns if a certificate has fewer days left.", ExpiryThresholds().warning
    ),
}
_FIELD_KEYS = list_keys(Settings)
KEYS = {
    "defaults": Key(node_entry.DEFAULTS_KEYS, "Values for nodes that do not set their own."),
    "profiles": Key(
        node_entry.CUSTOM_PROFILES,
        "Custom profiles, in addition to the built-in ones, whose names they cannot reuse."
        " `expand profiles=NAME` selects nodes by profile.",
    ),
    "nodes": Key(
        Entries(scalars.node_name, Key(NODE_KEYS)),
        "The nodes, by the name that their kubelet registers: lowercase, RFC 1123, at most 63"
        " characters. `kubernetes` and `localhost` are reserved, because certificates and resolvers"
        " use them. Do not declare the bootstrap node, which already exists.",
    ),
    "key_directory": Key(
        scalars.absolute_path,
        "The directory of the SSH keys. A key path outside it is rejected, even in a Node's"
        " annotations.",
        NodeDefaults.key_directory,
    ),
    **_FIELD_KEYS,
    "networks": Key(
        _NETWORK_KEYS,
        "The Pod and Service networks, in case the cluster does not report them. They must match"
        " the cluster's and be of one IP family: dual stack is not supported. A node address inside"
        " either network, or of the other family, is rejected.",
    ),
    "preflight": Key(_PREFLIGHT_KEYS, "The host checks that run before anything is changed."),
    "etcd_snapshot": Key(list_keys(SnapshotSettings), "The etcd snapshots that runs take."),
    "certificates": Key(_CERTIFICATE_KEYS, "How many days a certificate must have left."),
}


def parse(pillar: object) -> Settings:
    """Raises SettingsError that lists all problems."""
    settings, problems = parse_with_problems(pillar)
    if error := build_pillar_error(problems):
        raise error
    return settings


def parse_with_problems(pillar: object) -> tuple[Settings, Problems]:
    """Parse the declaration without raising. Invalid values are replaced with defaults."""
    problems: Problems = []
    top = ParsedMapping(KEYS, pillar, PILLAR, problems)
    defaults = node_entry.build_defaults(top["defaults"], top["profiles"], top["key_directory"])
    entries: Mapping[str, ParsedMapping] = top["nodes"]
    skips = {name: entry["preflight"]["skip"] for name, entry in entries.items()}
    _check_families(top["networks"])
    settings = Settings(
        **{name: top[name] for name in _FIELD_KEYS},
        **top["networks"].values,
        nodes={name: node_entry.build_node(name, entries[name], defaults) for name in entries},
        defaults=defaults,
        skip=top["preflight"]["skip"],
        thresholds=preflight.build_thresholds(top["preflight"]["thresholds"]),
        node_skip={name: checks for name, checks in skips.items() if checks},
        etcd_snapshot=snapshot_policy.build_settings(top["etcd_snapshot"]),
        certificates=_build_expiry_thresholds(top["certificates"]),
    )
    problems += _find_address_problems(settings, f"{PILLAR}:nodes")
    return settings, problems


def parse_valid_nodes(pillar: object) -> tuple[Settings, Problems]:
    """Parse the declaration for callers that must work despite a mistake in another node's entry.

    Invalid nodes are dropped. So are both of two nodes with one address: either may be the mistake.
    """
    settings, problems = parse_with_problems(pillar)
    # The second and third parts of a path identify the entry, for example ("nodes", "worker-1").
    invalid = {tuple(problem.path.split(":")[1:3]) for problem in problems}
    users = Counter(node.address for node in settings.nodes.values())
    nodes = {
        name: node
        for name, node in settings.nodes.items()
        if users[node.address] == 1 and not invalid & {("nodes", name), ("profiles", node.profile)}
    }
    return replace(settings, nodes=nodes), problems


def _check_families(networks: ParsedMapping) -> None:
    pod, service = networks["pod_cidr"], networks["service_cidr"]
    if pod and service and (problem := addresses.find_family_problem(service, "Pod", pod)):
        networks.reject("service_cidr", problem, "write networks of one family")


def _build_expiry_thresholds(section: ParsedMapping) -> ExpiryThresholds:
    error, warning = section["error_days"], section["warning_days"]
    if warning < error:
        section.reject("warning_days", "is smaller than error_days", f"write at least {error}")
    return ExpiryThresholds(error, warning)


def _find_address_problems(settings: Settings, path: str) -> Iterator[InvalidField]:
    """Addresses and SSH endpoints must be unique, and addresses must suit the cluster networks."""
    owners: dict[str, str] = {}
    for name, node in settings.nodes.items():
        claims = {"address": node.address}
        if node.ssh.host != node.address:
            claims["ssh:host"] = f"{node.ssh.host} port {node.ssh.port}"
        for key, value in claims.items():
            if value and owners.setdefault(value, name) != name:
                hint = f"{owners[value]} already uses it: give each node its own"
                yield InvalidField(f"{path}:{name}:{key}", value, "is not unique", hint)
        for key, label, _ in _NETWORKS:
            network = getattr(settings, key)
            if network and (problem := _find_network_problem(node.address, label, network)):
                hint = f"write the host's control-plane IP, or correct {PILLAR}:networks"
                yield InvalidField(f"{path}:{name}:address", node.address, problem, hint)


def _find_network_problem(address: str, label: str, network: str) -> str | None:
    if addresses.is_in_network(address, network):
        return f"is inside the {label} network {network}"
    return addresses.find_family_problem(address, label, network)


def with_node(settings: Settings, name: str, overrides: Mapping[str, object]) -> Settings:
    """Add a node that the arguments of ``add_node`` declare, with the keys of a pillar entry."""
    given = {key: value for key, value in overrides.items() if value is not None}
    if name in settings.nodes and not given:
        return settings
    problems: Problems = []
    try_parse(scalars.node_name, name, "add_node", problems)
    entry = ParsedMapping(NODE_KEYS, given, f"add_node:{name}", problems)
    node = replace(node_entry.build_node(name, entry, settings.defaults), arguments=given)
    if name in settings.nodes:
        hint = "change it there, or omit the arguments"
        duplicate = InvalidField(f"{PILLAR}:nodes", name, "is already in the declaration", hint)
        # The pillar provides the missing keys, but an invalid one may be a mistyped option.
        problems = [duplicate, *(problem for problem in problems if problem.value is not None)]
        raise_problems(INVALID_ARGUMENTS_MESSAGE, problems, name, code="node-already-declared")
    if not node.version and "version" not in entry.given:
        entry.reject("version", "is missing", _VERSION_HINT)
    extended = replace(
        settings,
        nodes={**settings.nodes, name: node},
        node_skip={**settings.node_skip, name: entry["preflight"]["skip"]},
    )
    conflicts = _find_address_problems(extended, "add_node")
    problems += [each for each in conflicts if each.path.startswith(f"add_node:{name}:")]
    raise_problems(INVALID_ARGUMENTS_MESSAGE, problems, name, code="invalid-argument")
    return extended


def with_max_parallel(settings: Settings, value: object) -> Settings:
    """Apply the argument ``max_parallel``, if it is given."""
    if value is None:
        return settings
    problems: Problems = []
    number = try_parse(_PARALLEL, value, "max_parallel", problems)
    raise_problems(INVALID_ARGUMENTS_MESSAGE, problems, code="invalid-argument")
    return replace(settings, max_parallel=number)


def complete_settings(
    declared: Settings,
    cluster: ClusterConfiguration,
    read_version: Callable[[], SourcedValue | None],
) -> Settings:
    """Take the omitted version and networks from the cluster, and validate the result.

    ``read_version`` asks the API, and is not called if the pillar sets a default version.
    """
    problems = list(find_contradictions(declared, cluster))
    raise_problems("the declaration contradicts the cluster", problems, code="network-mismatch")
    fallbacks = cluster
    if not declared.defaults.version and (version := read_version()):
        fallbacks = cluster.with_value(cluster_values.VERSION, version)
    completed = fill_defaults(declared, fallbacks)
    problems = [
        InvalidField(f"{PILLAR}:nodes:{name}:version", None, "is missing", _VERSION_HINT)
        for name, node in completed.nodes.items()
        if not node.version
    ]
    problems += _find_address_problems(completed, f"{PILLAR}:nodes")
    raise_problems("the declaration is not complete", problems, code="invalid-declaration")
    return replace(completed, cluster=cluster)


def fill_defaults(declared: Settings, cluster: ClusterConfiguration) -> Settings:
    """Like ``complete_settings``, without the validation."""
    version = declared.defaults.version or cluster.single(cluster_values.VERSION)
    return replace(
        declared,
        nodes={
            name: node if node.version else replace(node, version=version)
            for name, node in declared.nodes.items()
        },
        defaults=replace(declared.defaults, version=version or None),
        pod_cidr=declared.pod_cidr or cluster.single(cluster_values.POD) or None,
        service_cidr=declared.service_cidr or cluster.single(cluster_values.SERVICE) or None,
        ca_minion=cluster.single(cluster_values.CA_MINION),
    )


def list_declared_values(declared: Settings) -> ClusterConfiguration:
    """Return the networks and default version that the operator sets, each with its path."""
    rows = [(key, f"networks:{name}", getattr(declared, name)) for name, _, key in _NETWORKS]
    rows.append((cluster_values.VERSION, "defaults:version", declared.defaults.version))
    return ClusterConfiguration(
        {key: SourcedValue((value,), f"{PILLAR}:{path}") for key, path, value in rows if value}
    )


def find_contradictions(
    declared: Settings, cluster: ClusterConfiguration
) -> Iterator[InvalidField]:
    for name, label, key in _NETWORKS:
        network, actual = getattr(declared, name), cluster.values.get(key)
        if network and actual and network not in actual.items:
            message = f"is not the {label} network of the cluster, which is {actual}"
            hint = "remove the key, or correct it"
            yield InvalidField(f"{PILLAR}:networks:{name}", network, message, hint)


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
