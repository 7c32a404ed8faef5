"""Parse the operator's declaration strictly: return valid settings or report all problems.

Complete the declaration with what the cluster says, and find contradictions between the two.
"""

from __future__ import annotations

import dataclasses
import ipaddress
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from metalk8s_expand.domain import configuration, snapshot_policy
from metalk8s_expand.domain import expiry as certificates
from metalk8s_expand.domain.checks import thresholds
from metalk8s_expand.domain.checks.thresholds import Thresholds
from metalk8s_expand.domain.configuration import ClusterConfiguration, Value
from metalk8s_expand.domain.declaration.node_entry import Terms, read_node, read_skip, read_terms
from metalk8s_expand.domain.expiry import Limits
from metalk8s_expand.domain.node.spec import Node
from metalk8s_expand.domain.parsing import addresses, scalars
from metalk8s_expand.domain.parsing.reader import Problems, Reader
from metalk8s_expand.domain.parsing.suggestions import suggestion
from metalk8s_expand.domain.snapshot_policy import SnapshotSettings
from metalk8s_expand.errors import Problem, SettingsError

PILLAR = "metalk8s_expand"
WRONG_ARGUMENTS = "the arguments are invalid; nothing was changed"
# The remedy of a node without a version.
NO_VERSION = f"set it here or in {PILLAR}:defaults:version: the cluster does not tell its own"
MOST_PARALLEL = 100
# Policy for a host without a declared host key: known_hosts must contain the key (known), or SSH
# adds it there at the first connection (accept-new).
KNOWN, ACCEPT_NEW = "known", "accept-new"
# The key of the declaration, its title, and the key of the cluster's configuration.
NETWORKS = (
    ("pod_cidr", "Pod", configuration.POD),
    ("service_cidr", "Service", configuration.SERVICE),
)


@dataclass(frozen=True)
class Settings:
    """The parsed declaration: timeouts in seconds, nodes in their declared order.

    The version of a node is empty if the operator states none; ``complete`` completes it
    and sets ``ca_minion``, the minion that signs the cluster's certificates, and ``cluster``, what
    the master's files say about the cluster.
    """

    nodes: Mapping[str, Node] = field(default_factory=dict)
    terms: Terms = field(default_factory=Terms)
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

    def node(self, name: str) -> Node:
        """Return the declared node; raise SettingsError that lists the declared names otherwise."""
        return self.chosen([name])[0]

    def chosen(self, names: Iterable[str] | None) -> list[Node]:
        """Return the nodes with these names in their declared order; None means all nodes.

        Raise SettingsError that lists the undeclared names.
        """
        wanted = self.nodes.keys() if names is None else dict.fromkeys(names).keys()
        unknown = [name for name in wanted if name not in self.nodes]
        if unknown:
            problems = [
                Problem(f"{PILLAR}:nodes", name, "is not declared", suggestion(name, self.nodes))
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
    settings, problems = read(pillar)
    if error := error_of(problems):
        raise error
    return settings


def parse_valid(pillar: object) -> tuple[Settings, Problems]:
    """Return the settings with the nodes whose own declaration is valid, and all problems.

    This is for what must work while a mistake is in the pillar: a mistake in one entry says
    nothing about the others. Two nodes at one address are both left out.
    """
    settings, problems = read(pillar)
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


def read(pillar: object) -> tuple[Settings, Problems]:
    """Return the settings and all problems; with problems, some values are not as stated."""
    problems: Problems = []
    reader = Reader(pillar, PILLAR, problems)
    terms = read_terms(reader)
    networks = _networks(reader.section("networks"))
    entries = reader.section("nodes")
    declared = {
        name: read_node(entries.section(name), name, terms)
        for name in entries.keys(scalars.node_name)
    }
    preflight = reader.section("preflight")
    skip, limits = read_skip(preflight), thresholds.read(preflight.section("thresholds"))
    preflight.finish()
    settings = Settings(
        nodes={name: node for name, (node, _) in declared.items()},
        terms=terms,
        max_parallel=reader.take(
            "max_parallel", scalars.integer(1, MOST_PARALLEL), Settings.max_parallel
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
        etcd_snapshot=snapshot_policy.read(reader.section("etcd_snapshot")),
        certificates=certificates.read(reader.section("certificates")),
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
    node, skip = read_node(reader, name, settings.terms)
    if not node.version and "version" not in reader:
        reader.refuse("version", "is missing", NO_VERSION)
    if name in settings.nodes:
        remedy = "change it there, or omit the arguments"
        twice = Problem(f"{PILLAR}:nodes", name, "is declared in the pillar", remedy)
        # The pillar has the values that the arguments lack. What they have may be a typo.
        typed = [problem for problem in problems if problem.value is not None]
        refuse(WRONG_ARGUMENTS, [twice, *typed], name)
    wider = dataclasses.replace(
        settings,
        nodes={**settings.nodes, name: dataclasses.replace(node, arguments=given)},
        node_skip={**settings.node_skip, name: skip},
    )
    _check_places(wider, "add_node", [name], problems)
    refuse(WRONG_ARGUMENTS, problems, name)
    return wider


def with_max_parallel(settings: Settings, value: object) -> Settings:
    """Return the settings with another ``max_parallel`` for one run; None keeps the declared."""
    if value is None:
        return settings
    problems: Problems = []
    reader = Reader({}, "max_parallel", problems)
    number = reader.attempt(reader.path, value, scalars.integer(1, MOST_PARALLEL), 1)
    refuse(WRONG_ARGUMENTS, problems)
    return dataclasses.replace(settings, max_parallel=number)


def even_members_warning(existing_members: int, settings: Settings) -> str | None:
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
    if pod and service and addresses.family(pod) != addresses.family(service):
        reader.note(
            reader.at("service_cidr"),
            service,
            f"is {addresses.family(service)}, but pod_cidr {pod} is {addresses.family(pod)}",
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
                problems.append(Problem(f"{path}:{name}:{key}", place, "is not unique", remedy))
    for name, node in settings.nodes.items():
        if name in chosen:
            problems.extend(_network_problems(settings, f"{path}:{name}:address", node))


def _network_problems(settings: Settings, path: str, node: Node) -> Iterator[Problem]:
    """Yield a problem for each cluster network of another family, or around the address."""
    for title, network in (("Pod", settings.pod_cidr), ("Service", settings.service_cidr)):
        if not network or not node.address:
            continue
        if problem := addresses.family_problem(node.address, title, network):
            remedy = "use the host's address of that family, or correct metalk8s_expand:networks"
            yield Problem(path, node.address, problem, remedy)
        if ipaddress.ip_address(node.address) in ipaddress.ip_network(network):
            message = f"is inside the {title} network {network}"
            yield Problem(path, node.address, message, "use the host's control-plane address")


def refuse(message: str, problems: Problems, node: str | None = None) -> None:
    """Raise SettingsError with the problems, if there are any."""
    if error := error_of(problems, message, node):
        raise error


def error_of(
    problems: Problems,
    message: str = "the pillar is invalid; nothing was changed",
    node: str | None = None,
) -> SettingsError | None:
    """Return the error of these problems, or None without a problem."""
    if not problems:
        return None
    hint = "fix these problems, then run the same command again"
    return SettingsError(message, node=node, problems=problems, hint=hint)


def complete(
    declared: Settings, known: ClusterConfiguration, version: Callable[[], Value | None]
) -> Settings:
    """Return the declaration with the cluster's values where the operator states none.

    ``version`` returns the version that the API tells; it is not called if the declaration has a
    default.
    Raises SettingsError with every contradiction and every node without a version.
    """
    refuse("the declaration contradicts the cluster", list(contradictions(declared, known)))
    told = None if declared.terms.version else version()
    filled = fill(declared, known.with_value(configuration.VERSION, told) if told else known)
    # What the declaration lacks, and addresses inside of the cluster's own networks.
    problems: Problems = []
    for name, node in filled.nodes.items():
        path = f"{PILLAR}:nodes:{name}"
        if not node.version:
            problems.append(Problem(f"{path}:version", None, "is missing", NO_VERSION))
        problems.extend(_network_problems(filled, f"{path}:address", node))
    refuse("the declaration is not complete", problems)
    return dataclasses.replace(filled, cluster=known)


def fill(declared: Settings, known: ClusterConfiguration) -> Settings:
    """Return the declaration with the cluster's values where the operator states none."""
    version = declared.terms.version or known.single(configuration.VERSION)
    return dataclasses.replace(
        declared,
        nodes={
            name: node if node.version else dataclasses.replace(node, version=version)
            for name, node in declared.nodes.items()
        },
        terms=dataclasses.replace(declared.terms, version=version or None),
        pod_cidr=declared.pod_cidr or known.single(configuration.POD) or None,
        service_cidr=declared.service_cidr or known.single(configuration.SERVICE) or None,
        ca_minion=known.single(configuration.CA_MINION),
    )


def stated(declared: Settings) -> ClusterConfiguration:
    """Return the values of the cluster's configuration that the operator states."""
    values = {}
    for name, _, key in NETWORKS:
        cidr = getattr(declared, name)
        if cidr:
            values[key] = Value((cidr,), f"{PILLAR}:networks:{name}")
    if declared.terms.version:
        source = f"{PILLAR}:defaults:version"
        values[configuration.VERSION] = Value((declared.terms.version,), source)
    return ClusterConfiguration(values)


def contradictions(declared: Settings, known: ClusterConfiguration) -> Iterator[Problem]:
    """Yield each declared network that is not the cluster's, with both values and sources."""
    for name, title, key in NETWORKS:
        stated, found = getattr(declared, name), known.values.get(key)
        if stated and found and stated not in found.items:
            message = f"is not the {title} network of the cluster, which is {found}"
            remedy = "remove the key, or correct it; salt-run metalk8s_expand.status shows both"
            yield Problem(f"{PILLAR}:networks:{name}", stated, message, remedy)
