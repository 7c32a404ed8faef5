"""Parse a node, a profile and the defaults, with their roles, taints, labels and check names."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from metalk8s_expand.config.check_names import CHECK_NAMES
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.manifest import EXCLUDE_DISRUPTION, STALE_PROXY_LABEL, VERSION_LABEL
from metalk8s_expand.nodes.roles import PROFILES, Profile, Taint
from metalk8s_expand.nodes.spec import DEFAULT_KEY_DIRECTORY, KEY_NAME, NodeSpec, SshSpec
from metalk8s_expand.parsing import scalars
from metalk8s_expand.parsing.reader import Reader
from metalk8s_expand.parsing.suggestions import suggest

# The kubelet or this project sets these labels and would overwrite a declared value.
RESERVED_LABELS = (
    VERSION_LABEL,
    EXCLUDE_DISRUPTION,
    STALE_PROXY_LABEL,
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
)
# Kubernetes' controllers set these taints from Node conditions.
RESERVED_TAINTS = "node.kubernetes.io/"


def build_name_parser(what: str, names: Iterable[str]) -> scalars.Parser:
    """Return a parser that accepts the names of these roles or profiles."""
    choices = list(names)

    def parse(value: object) -> str:
        if scalars.find_word(value, [roles.BOOTSTRAP]):
            raise scalars.InvalidValueError(
                f"is the bootstrap node's {what}", "remove it: the bootstrap node already exists"
            )
        name = scalars.find_word(value, choices)
        if name is None:
            raise scalars.InvalidValueError(f"is an unknown {what}", suggest(value, choices))
        return name

    return parse


read_role = build_name_parser("role", roles.DECLARABLE)


def read_check(value: object) -> str:
    name = scalars.find_word(value, CHECK_NAMES)
    if name is None:
        raise scalars.InvalidValueError("is an unknown check", suggest(value, CHECK_NAMES))
    return name


def read_taint(value: object) -> Taint:
    """Parse a role's name, or a mapping of key, effect and value, into a taint."""
    if isinstance(value, str):
        return Taint(roles.format_label_key(read_role(value)))
    if isinstance(value, Mapping):
        value = {key: item for key, item in value.items() if item is not None}
    if (
        not isinstance(value, Mapping)
        or "key" not in value
        or not set(value) <= {"key", "effect", "value"}
    ):
        raise scalars.InvalidValueError(
            "is not a taint", "write a role's name, or a mapping of key, effect and value"
        )
    key = scalars.label_key(value["key"])
    effect = scalars.find_word(value.get("effect", roles.NO_SCHEDULE), roles.EFFECTS)
    if key.startswith(RESERVED_TAINTS) or key == roles.format_label_key(roles.BOOTSTRAP):
        raise scalars.InvalidValueError(
            "is reserved for Kubernetes or the bootstrap node", "use another key"
        )
    if effect is None:
        raise scalars.InvalidValueError(
            "has an unknown effect", f"write one of {', '.join(roles.EFFECTS)}"
        )
    return Taint(key, effect, scalars.label_value(value.get("value", "")))


def free_label_key(value: object) -> str:
    """Parse the key of a label that the operator may set."""
    key = scalars.label_key(value)
    if key in roles.format_label_keys((roles.BOOTSTRAP, *roles.INTERNAL)):
        raise scalars.InvalidValueError(
            "is the label of a role that MetalK8s assigns itself", "remove it"
        )
    if key == roles.format_label_key(roles.MASTER):
        raise scalars.InvalidValueError(
            "is a role label", "add master and etcd to roles, or use a profile"
        )
    if roles.is_role_key(key):
        raise scalars.InvalidValueError(
            "is a role label", "add the role to roles, or use a profile"
        )
    if key in RESERVED_LABELS:
        raise scalars.InvalidValueError(
            "is a label that the expansion sets", "remove it; set the version with the key version"
        )
    return key


def own_profile_name(value: object) -> str:
    """Parse a profile name that no built-in profile uses."""
    if value == roles.BOOTSTRAP or value in PROFILES:
        raise scalars.InvalidValueError("is the name of a built-in profile", "choose another name")
    return scalars.node_name(value)


@dataclass(frozen=True)
class NodeDefaults:
    """What the declaration of a node may refer to, and the values of a node that sets none."""

    profiles: Mapping[str, Profile] = field(default_factory=lambda: PROFILES)
    key_directory: str = DEFAULT_KEY_DIRECTORY
    profile: str | None = None
    version: str | None = None
    ssh: SshSpec = field(default_factory=lambda: SshSpec(""))


def parse_defaults(reader: Reader) -> NodeDefaults:
    directory = reader.take("key_directory", scalars.absolute_path, DEFAULT_KEY_DIRECTORY)
    profiles, own = dict(PROFILES), reader.section("profiles")
    for name in own.keys(own_profile_name):
        entry = own.section(name)
        labels = _labels(entry.section("labels"))
        profiles[name] = Profile(name, _roles(entry, required=True), _taints(entry), labels)
        entry.finish()
    defaults = reader.section("defaults")
    profile = defaults.take("profile", build_name_parser("profile", profiles), None)
    version = defaults.take("version", scalars.version, None)
    base = SshSpec("", key_path=f"{directory}/{KEY_NAME}")
    ssh = _ssh(defaults.section("ssh"), base, directory)
    defaults.finish()
    return NodeDefaults(profiles, directory, profile, version, ssh)


def parse_node(reader: Reader, name: str, terms: NodeDefaults) -> tuple[NodeSpec, tuple[str, ...]]:
    """Return one node, and the preflight checks that its declaration skips.

    The version is empty if neither the node nor the defaults have one. If the reader notes
    problems, the caller must not use the node.
    """
    profile = _role_set(reader, terms)
    if "address" not in reader:
        reader.refuse("address", "is missing", "write the node's control-plane IP")
    address = reader.take("address", scalars.address, "")
    version = reader.take("version", scalars.version, terms.version)
    labels = {**profile.labels, **_labels(reader.section("labels"))}
    access = reader.section("ssh")
    host = access.take("host", scalars.host, address)
    host_key = access.take("host_key", scalars.host_key, None)
    ssh = _ssh(access, terms.ssh, terms.key_directory, host, host_key)
    preflight = reader.section("preflight")
    skip = parse_skipped_checks(preflight)
    preflight.finish()
    reader.finish()
    node = NodeSpec(
        name,
        version or "",
        profile.roles,
        profile.taints,
        labels,
        ssh,
        address,
        profile.name or None,
    )
    return node, skip


def parse_skipped_checks(preflight: Reader) -> tuple[str, ...]:
    """Return the check names below the key ``skip``."""
    return preflight.take_list("skip", read_check)


def _role_set(reader: Reader, terms: NodeDefaults) -> Profile:
    """Return the node's profile, its own roles and taints, or the default profile."""
    explicit = "roles" in reader or "taints" in reader
    own = Profile("", _roles(reader, required="roles" in reader), _taints(reader))
    name = reader.take("profile", build_name_parser("profile", terms.profiles), None)
    if explicit and "profile" in reader:
        remedy = "set either profile, or roles and taints"
        reader.refuse("profile", "is set together with roles or taints", remedy)
    if explicit:
        if "roles" not in reader:
            reader.refuse("roles", "is missing", "set the roles of the node, too")
        return own
    chosen = name or terms.profile
    if chosen is None and "profile" not in reader:
        remedy = f"write one of {', '.join(terms.profiles)}, or roles and taints"
        reader.refuse("profile", "is missing", remedy)
    return terms.profiles[chosen] if chosen else own


def _roles(reader: Reader, required: bool) -> tuple[str, ...]:
    node_roles = reader.take_list("roles", read_role)
    if required and reader["roles"] in (None, [], ()):
        in_every_version = [role for role in roles.DECLARABLE if role in roles.CORE]
        reader.refuse("roles", "is empty", f"write at least one of {', '.join(in_every_version)}")
    if roles.MASTER in node_roles and roles.ETCD not in node_roles:
        reader.refuse(
            "roles",
            "has master without etcd",
            "an API server uses the etcd member on its own node: write both roles, or etcd alone",
        )
    return node_roles


def _taints(reader: Reader) -> tuple[Taint, ...]:
    taints = reader.take_list("taints", read_taint)
    identities = [(taint.key, taint.effect) for taint in taints]
    repeated = {identity for identity in identities if identities.count(identity) > 1}
    for key, effect in repeated:
        reader.note(reader.at("taints"), f"{key}:{effect}", "appears twice", "keep one of them")
    return taints


def _labels(reader: Reader) -> dict[str, str]:
    return {key: reader.take(key, scalars.label_value, "") for key in reader.keys(free_label_key)}


def _ssh(
    reader: Reader, base: SshSpec, key_directory: str, host: str = "", host_key: str | None = None
) -> SshSpec:
    ssh = SshSpec(
        host,
        reader.take("port", scalars.port, base.port),
        reader.take("user", scalars.user, base.user),
        reader.take("key_path", scalars.key_path(key_directory), base.key_path),
        reader.take("sudo", scalars.boolean, base.sudo),
        host_key,
    )
    reader.finish()
    return ssh
