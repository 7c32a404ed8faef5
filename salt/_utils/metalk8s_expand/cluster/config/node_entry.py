"""Parse the ``nodes``, ``profiles`` and ``defaults`` of the pillar key ``metalk8s_expand``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from metalk8s_expand.cluster.config.preflight import CHECK_NAMES
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.manifest import (
    EXCLUDE_DISRUPTION_LABEL,
    STALE_PROXY_LABEL,
    VERSION_LABEL,
)
from metalk8s_expand.cluster.nodes.roles import PROFILES, Profile, Taint
from metalk8s_expand.cluster.nodes.spec import DEFAULT_KEY_DIRECTORY, KEY_NAME, NodeSpec, SshSpec
from metalk8s_expand.cluster.nodes.ssh_annotations import ROSTER_KEYS
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.parsing.reader import Reader, suggest

# The keys that ``parse_node`` reads.
NODE_KEYS = ("address", "labels", "preflight", "profile", "roles", "ssh", "taints", "version")
# The kubelet or this project sets these labels and would overwrite a value from the pillar.
RESERVED_LABELS = (
    VERSION_LABEL,
    EXCLUDE_DISRUPTION_LABEL,
    STALE_PROXY_LABEL,
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
)
# Kubernetes' controllers set these taints from Node conditions.
RESERVED_TAINT_PREFIX = "node.kubernetes.io/"


def _build_name_parser(kind: str, names: Iterable[str]) -> scalars.Parser:
    """Return a parser that accepts one of these names. ``kind`` is "role" or "profile"."""
    choices = list(names)

    def parse(value: object) -> str:
        if scalars.find_word(value, [roles.BOOTSTRAP]):
            raise scalars.InvalidValueError(
                f"is the bootstrap node's {kind}", "remove it: the bootstrap node already exists"
            )
        name = scalars.find_word(value, choices)
        if name is None:
            raise scalars.InvalidValueError(f"is an unknown {kind}", suggest(value, choices))
        return name

    return parse


_parse_role = _build_name_parser("role", roles.DECLARABLE)


def _parse_check_name(value: object) -> str:
    name = scalars.find_word(value, CHECK_NAMES)
    if name is None:
        raise scalars.InvalidValueError("is an unknown check", suggest(value, CHECK_NAMES))
    return name


def _parse_taint(value: object) -> Taint:
    """Parse a role's name, or a mapping of key, effect and value, into a taint."""
    if isinstance(value, str):
        return Taint(roles.format_label_key(_parse_role(value)))
    if isinstance(value, Mapping):
        value = {key: given for key, given in value.items() if given is not None}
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
    if key.startswith(RESERVED_TAINT_PREFIX) or key == roles.format_label_key(roles.BOOTSTRAP):
        raise scalars.InvalidValueError(
            "is reserved for Kubernetes or the bootstrap node", "use another key"
        )
    if effect is None:
        raise scalars.InvalidValueError(
            "has an unknown effect", f"write one of {', '.join(roles.EFFECTS)}"
        )
    return Taint(key, effect, scalars.label_value(value.get("value", "")))


def _parse_custom_label_key(value: object) -> str:
    key = scalars.label_key(value)
    if key in roles.format_label_keys((roles.BOOTSTRAP, *roles.INTERNAL)):
        raise scalars.InvalidValueError(
            "is the label of a role that MetalK8s assigns itself", "remove it"
        )
    if roles.is_core_role_key(key):
        raise scalars.InvalidValueError(
            "is a role label", "add the role to roles, or use a profile"
        )
    if key in RESERVED_LABELS:
        raise scalars.InvalidValueError(
            "is a label that the expansion sets", "remove it; set the version with the key version"
        )
    return key


def _parse_custom_profile_name(value: object) -> str:
    if value == roles.BOOTSTRAP or value in PROFILES:
        raise scalars.InvalidValueError("is the name of a built-in profile", "choose another name")
    return scalars.node_name(value)


@dataclass(frozen=True)
class NodeDefaults:
    """The settings that node entries inherit or refer to: profiles, version and SSH options."""

    # The built-in and custom profiles, by name.
    profiles: Mapping[str, Profile] = field(default_factory=lambda: PROFILES)
    # The directory that must contain all SSH private keys.
    key_directory: str = DEFAULT_KEY_DIRECTORY
    # The profile of nodes that set neither a profile nor roles.
    profile: str | None = None
    # The version of nodes that do not set one.
    version: str | None = None
    # The default SSH options. The host is always empty.
    ssh: SshSpec = field(default_factory=lambda: SshSpec(""))
    # The fields of ``ssh`` that the declaration does not set.
    omitted_ssh: frozenset[str] = frozenset(ROSTER_KEYS)


def parse_defaults(reader: Reader) -> NodeDefaults:
    """Parse the top-level keys ``key_directory``, ``profiles`` and ``defaults``."""
    key_directory = reader.take("key_directory", scalars.absolute_path, DEFAULT_KEY_DIRECTORY)
    profiles = {**PROFILES, **_parse_custom_profiles(reader.section("profiles"))}
    section = reader.section("defaults")
    profile = section.take("profile", _build_name_parser("profile", profiles), None)
    version = section.take("version", scalars.version, None)
    built_in_ssh = SshSpec("", key_path=f"{key_directory}/{KEY_NAME}")
    ssh_section = section.section("ssh")
    ssh = _parse_ssh(ssh_section, built_in_ssh, key_directory)
    omitted_ssh = frozenset(key for key in ROSTER_KEYS if key not in ssh_section)
    section.finish()
    return NodeDefaults(profiles, key_directory, profile, version, ssh, omitted_ssh)


def _parse_custom_profiles(reader: Reader) -> dict[str, Profile]:
    profiles = {}
    for name in reader.keys(_parse_custom_profile_name):
        entry = reader.section(name)
        labels = _parse_labels(entry.section("labels"))
        profile_roles = _parse_roles(entry, required=True)
        profiles[name] = Profile(name, profile_roles, _parse_taints(entry), labels)
        entry.finish()
    return profiles


def parse_node(
    reader: Reader, name: str, defaults: NodeDefaults
) -> tuple[NodeSpec, tuple[str, ...]]:
    """Parse one node entry. Return the node and the preflight checks that it skips.

    The version is empty if neither the entry nor the defaults set one. If the reader has recorded
    problems, the node is incomplete and must not be used.
    """
    profile = _resolve_profile(reader, defaults)
    if "address" not in reader:
        reader.reject("address", "is missing", "write the node's control-plane IP")
    address = reader.take("address", scalars.address, "")
    version = reader.take("version", scalars.version, defaults.version)
    labels = {**profile.labels, **_parse_labels(reader.section("labels"))}
    ssh_section = reader.section("ssh")
    host = ssh_section.take("host", scalars.host, address)
    host_key = ssh_section.take("host_key", scalars.host_key, None)
    ssh = _parse_ssh(ssh_section, defaults.ssh, defaults.key_directory, host, host_key)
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
        omitted_ssh=frozenset(key for key in defaults.omitted_ssh if key not in ssh_section),
        is_version_pinned=bool(version),
    )
    return node, skip


def parse_skipped_checks(preflight: Reader) -> tuple[str, ...]:
    return preflight.take_list("skip", _parse_check_name)


def _resolve_profile(reader: Reader, defaults: NodeDefaults) -> Profile:
    """An entry that sets ``roles`` and ``taints`` itself gets a profile with an empty name."""
    inline_roles = _parse_roles(reader, required="roles" in reader)
    inline_profile = Profile("", inline_roles, _parse_taints(reader))
    name = reader.take("profile", _build_name_parser("profile", defaults.profiles), None)
    if "roles" in reader or "taints" in reader:
        if "profile" in reader:
            hint = "set either profile, or roles and taints"
            reader.reject("profile", "is set together with roles or taints", hint)
        if "roles" not in reader:
            reader.reject("roles", "is missing", "set the roles of the node, too")
        return inline_profile
    name = name or defaults.profile
    if name:
        return defaults.profiles[name]
    # An invalid profile name has already been reported.
    if "profile" not in reader:
        hint = f"write one of {', '.join(defaults.profiles)}, or roles and taints"
        reader.reject("profile", "is missing", hint)
    return inline_profile


def _parse_roles(reader: Reader, required: bool) -> tuple[str, ...]:
    node_roles = reader.take_list("roles", _parse_role)
    if required and reader["roles"] in (None, [], ()):
        core_roles = [role for role in roles.DECLARABLE if role in roles.CORE]
        reader.reject("roles", "is empty", f"write at least one of {', '.join(core_roles)}")
    return node_roles


def _parse_taints(reader: Reader) -> tuple[Taint, ...]:
    taints = reader.take_list("taints", _parse_taint)
    identities = [(taint.key, taint.effect) for taint in taints]
    path = reader.get_path("taints")
    for key, effect in {identity for identity in identities if identities.count(identity) > 1}:
        reader.add_problem(path, f"{key}:{effect}", "appears twice", "keep one of them")
    return taints


def _parse_labels(reader: Reader) -> dict[str, str]:
    return {
        key: reader.take(key, scalars.label_value, "")
        for key in reader.keys(_parse_custom_label_key)
    }


def _parse_ssh(
    reader: Reader, base: SshSpec, key_directory: str, host: str = "", host_key: str | None = None
) -> SshSpec:
    """Parse an ``ssh`` section. Options that it omits are taken from ``base``."""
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
