"""Parse the operator's declaration strictly: return valid settings or report all problems.

Complete the declaration with what the cluster says, and find contradictions between the two.
"""

from __future__ import annotations

import dataclasses
import ipaddress
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from metalk8s_expand.certificates import expiry
from metalk8s_expand.certificates.expiry import Limits
from metalk8s_expand.config import thresholds
from metalk8s_expand.config.cluster_values import ClusterConfiguration
from metalk8s_expand.config.node_entry import (
    NodeDefaults,
    parse_defaults,
    parse_node,
    parse_skipped_checks,
)
from metalk8s_expand.config.thresholds import Thresholds
from metalk8s_expand.errors import InvalidField, SettingsError
from metalk8s_expand.etcd.snapshots import snapshot_policy
from metalk8s_expand.etcd.snapshots.snapshot_policy import SnapshotSettings
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.parsing import addresses, scalars
from metalk8s_expand.parsing.reader import Problems, Reader
from metalk8s_expand.parsing.suggestions import suggest

PILLAR = "metalk8s_expand"
WRONG_ARGUMENTS = "the arguments are invalid; nothing was changed"
# The remedy of a node without a version.
NO_VERSION = f"set it here or in {PILLAR}:defaults:version: the cluster does not tell its own"
MAX_PARALLEL_LIMIT = 100
# Policy for a host without a declared host key: known_hosts must contain the key (known), or SSH
# adds it there at the first connection (accept-new).
KNOWN = "known"
ACCEPT_NEW = "accept-new"


@dataclass(frozen=True)
class Settings:
    """The parsed declaration: timeouts in seconds, nodes in their declared order.

    The version of a node is empty if the operator states none; ``complete`` completes it
    and sets ``ca_minion``, the minion that signs the cluster's certificates, and ``cluster``, what
    the master's files say about the cluster.
    """

    nodes: Mapping[str, NodeSpec] = field(default_factory=dict)
    terms: NodeDefaults = field(default_factory=NodeDefaults)
    max_parallel: int = 10
    deploy_timeout: int = 1800
    adjust_deployment: bool = True
    canary: bool = True
    ssh_timeout: int = 10
    ssh_parallel: int = 32
    host_keys: str = KNOWN
    pod_cidr: str | None = None
    service_cidr: str | None = None
    ca_minion: str = ""
    cluster: ClusterConfiguration | None = None
    probe_image: str | None = None
    skip: tuple[str, ...] = ()
    thresholds: Thresholds = field(default_factory=Thresholds)
    node_skip: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    etcd_snapshot: SnapshotSettings = field(default_factory=SnapshotSettings)
    certificates: Limits = field(default_factory=Limits)

    @property
    def key_directory(self) -> str:
        return self.terms.key_directory

    def skipped(self, name: str) -> frozenset[str]:
        """Return the preflight checks that this node skips."""
        return frozenset((*self.skip, *self.node_skip.get(name, ())))

    def node(self, name: str) -> NodeSpec:
        """Return the declared node; raise SettingsError that lists the declared names otherwise."""
        return self.chosen([name])[0]

    def chosen(self, names: Iterable[str] | None) -> list[NodeSpec]:
        """Return the nodes with these names in their declared order; None means all nodes.

        Raise SettingsError that lists the undeclared names.
        """
        wanted = self.nodes.keys() if names is None else dict.fromkeys(names).keys()
        unknown = [name for name in wanted if name not in self.nodes]
        if unknown:
            problems = [
                InvalidField(f"{PILLAR}:nodes", name, "is not declared", suggest(name, self.nodes))
                for name in unknown
            ]
            what = "this node" if len(unknown) == 1 else "these nodes"
            raise SettingsError(
                f"the pillar does not declare {what}", node=", ".join(unknown), problems=problems
            )
        return [node for name, node in self.nodes.items() if name in wanted]


def parse(pillar: object) -> Settings:
    """Return the settings of the ``metalk8s_expand`` pillar mapping.

    Raise SettingsError that lists all its problems.
    """
    settings, problems = parse_with_problems(pillar)
    if error := build_error(problems):
        raise error
    return settings


def parse_valid(pillar: object) -> tuple[Settings, Problems]:
    """Return the settings with the nodes whose own declaration is valid, and all problems.

    This is for what must work while a mistake is in the pillar: a mistake in one entry says
    nothing about the others. Two nodes at one address are both left out.
    """
    settings, problems = parse_with_problems(pillar)
    if not problems:
        return settings, problems
    wrong = {tuple(problem.path.split(":")[1:3]) for problem in problems}
    places = Counter(node.address for node in settings.nodes.values())
    valid = {
        name: node
        for name, node in settings.nodes.items()
        if places[node.address] == 1
        and wrong.isdisjoint({("nodes", name), ("profiles", node.profile)})
    }
    return dataclasses.replace(settings, nodes=valid), problems


def parse_with_problems(pillar: object) -> tuple[Settings, Problems]:
    """Return the settings and all problems; with problems, some values are not as stated."""
    problems: Problems = []
    reader = Reader(pillar, PILLAR, problems)
    terms = parse_defaults(reader)
    networks = _networks(reader.section("networks"))
    entries = reader.section("nodes")
    declared = {
        name: parse_node(entries.section(name), name, terms)
        for name in entries.keys(scalars.node_name)
    }
    preflight = reader.section("preflight")
    skip, limits = (
        parse_skipped_checks(preflight),
        thresholds.parse_thresholds(preflight.section("thresholds")),
    )
    preflight.finish()
    settings = Settings(
        nodes={name: node for name, (node, _) in declared.items()},
        terms=terms,
        max_parallel=reader.take(
            "max_parallel", scalars.integer(1, MAX_PARALLEL_LIMIT), Settings.max_parallel
        ),
        deploy_timeout=reader.take(
            "deploy_timeout", scalars.integer(1, 86400), Settings.deploy_timeout
        ),
        adjust_deployment=reader.take(
            "adjust_deployment", scalars.boolean, Settings.adjust_deployment
        ),
        canary=reader.take("canary", scalars.boolean, Settings.canary),
        ssh_timeout=reader.take("ssh_timeout", scalars.integer(1, 600), Settings.ssh_timeout),
        ssh_parallel=reader.take("ssh_parallel", scalars.integer(1, 256), Settings.ssh_parallel),
        host_keys=reader.take("host_keys", scalars.one_of(KNOWN, ACCEPT_NEW), KNOWN),
        pod_cidr=networks["pod_cidr"],
        service_cidr=networks["service_cidr"],
        probe_image=reader.take("probe_image", scalars.text, None),
        skip=skip,
        thresholds=limits,
        node_skip={name: skipped for name, (_, skipped) in declared.items() if skipped},
        etcd_snapshot=snapshot_policy.parse_settings(reader.section("etcd_snapshot")),
        certificates=expiry.parse_limits(reader.section("certificates")),
    )
    reader.finish()
    _check_places(settings, f"{PILLAR}:nodes", settings.nodes, problems)
    return settings, problems


def with_node(settings: Settings, name: str, overrides: Mapping[str, object]) -> Settings:
    """Return the settings plus one node that the pillar does not declare.

    The arguments are the keys of a node in the pillar. Arguments that are None are ignored. A
    declared node without any argument keeps its declaration.
    """
    given = {key: value for key, value in overrides.items() if value is not None}
    if name in settings.nodes and not given:
        return settings
    problems: Problems = []
    reader = Reader(given, f"add_node:{name}", problems)
    reader.attempt("add_node", name, scalars.node_name, "")
    node, skip = parse_node(reader, name, settings.terms)
    if not node.version and "version" not in reader:
        reader.refuse("version", "is missing", NO_VERSION)
    if name in settings.nodes:
        remedy = "change it there, or omit the arguments"
        twice = InvalidField(f"{PILLAR}:nodes", name, "is declared in the pillar", remedy)
        # The pillar has the values that the arguments lack. What they have may be a typo.
        typed = [problem for problem in problems if problem.value is not None]
        raise_problems(WRONG_ARGUMENTS, [twice, *typed], name)
    wider = dataclasses.replace(
        settings,
        nodes={**settings.nodes, name: dataclasses.replace(node, arguments=given)},
        node_skip={**settings.node_skip, name: skip},
    )
    _check_places(wider, "add_node", [name], problems)
    raise_problems(WRONG_ARGUMENTS, problems, name)
    return wider


def with_max_parallel(settings: Settings, value: object) -> Settings:
    """Return the settings with another ``max_parallel`` for one run; None keeps the declared."""
    if value is None:
        return settings
    problems: Problems = []
    reader = Reader({}, "max_parallel", problems)
    number = reader.attempt(reader.path, value, scalars.integer(1, MAX_PARALLEL_LIMIT), 1)
    raise_problems(WRONG_ARGUMENTS, problems)
    return dataclasses.replace(settings, max_parallel=number)


def warn_about_even_members(existing_members: int, settings: Settings) -> str | None:
    """Return a warning if the expansion leaves etcd with an even number of members.

    ``existing_members`` counts the members that the pillar does not declare.
    """
    declared = sum(node.is_etcd for node in settings.nodes.values())
    total = existing_members + declared
    if not declared or total % 2:
        return None
    return (
        f"etcd will have {total} members, which tolerate no more failures than {total - 1}: declare"
        f" {declared + 1} or {declared - 1} etcd nodes in {PILLAR}:nodes instead of {declared}"
    )


def _networks(reader: Reader) -> dict[str, str | None]:
    networks = {key: reader.take(key, scalars.cidr, None) for key in ("pod_cidr", "service_cidr")}
    pod, service = networks["pod_cidr"], networks["service_cidr"]
    if pod and service and addresses.get_family(pod) != addresses.get_family(service):
        reader.note(
            reader.at("service_cidr"),
            service,
            f"is {addresses.get_family(service)}, but pod_cidr {pod} is"
            f" {addresses.get_family(pod)}",
            "write networks of one family",
        )
    reader.finish()
    return networks


def _check_places(settings: Settings, path: str, names: Iterable[str], problems: Problems) -> None:
    """Check that each node has its own addresses and that none is inside a cluster network."""
    chosen = set(names)
    addresses_of = {name: node.address for name, node in settings.nodes.items()}
    # An SSH host that is the node's address is not a second place.
    ssh_places = {
        name: f"{node.ssh.host} port {node.ssh.port}"
        for name, node in settings.nodes.items()
        if node.ssh.host != node.address
    }
    for key, places in (("address", addresses_of), ("ssh:host", ssh_places)):
        first: dict[str, str] = {}
        for name, place in places.items():
            owner = first.setdefault(place, name)
            if owner != name and name in chosen and place:
                remedy = f"{owner} already uses it: give each node its own"
                problems.append(
                    InvalidField(f"{path}:{name}:{key}", place, "is not unique", remedy)
                )
    for name, node in settings.nodes.items():
        if name in chosen:
            problems.extend(find_network_problems(settings, f"{path}:{name}:address", node))


def find_network_problems(settings: Settings, path: str, node: NodeSpec) -> Iterator[InvalidField]:
    """Yield a problem for each cluster network of another family, or around the address."""
    for title, network in (("Pod", settings.pod_cidr), ("Service", settings.service_cidr)):
        if not network or not node.address:
            continue
        if problem := addresses.find_family_problem(node.address, title, network):
            remedy = "use the host's address of that family, or correct metalk8s_expand:networks"
            yield InvalidField(path, node.address, problem, remedy)
        if ipaddress.ip_address(node.address) in ipaddress.ip_network(network):
            message = f"is inside the {title} network {network}"
            yield InvalidField(path, node.address, message, "use the host's control-plane address")


def raise_problems(message: str, problems: Problems, node: str | None = None) -> None:
    """Raise SettingsError with the problems, if there are any."""
    if error := build_error(problems, message, node):
        raise error


def build_error(
    problems: Problems,
    message: str = "the pillar is invalid; nothing was changed",
    node: str | None = None,
) -> SettingsError | None:
    """Return the error of these problems, or None without a problem."""
    if not problems:
        return None
    hint = "fix these problems, then run the same command again"
    return SettingsError(message, node=node, problems=problems, hint=hint)
