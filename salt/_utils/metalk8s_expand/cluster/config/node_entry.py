"""The keys of nodes, profiles and defaults, and how a node inherits from the other two."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from metalk8s_expand.cluster.config.preflight import CHECK_LIST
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
from metalk8s_expand.platform.parsing.reader import (
    Entries,
    Key,
    ListOf,
    OneOf,
    ParsedMapping,
    Problems,
)
from metalk8s_expand.platform.parsing.scalars import Except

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
_BOOTSTRAP_LABEL = roles.format_label_key(roles.BOOTSTRAP)


def _match_any(names: Iterable[str]) -> str:
    return "|".join(names).replace(".", r"\.")


def _except_bootstrap(parser: scalars.Parser) -> Except:
    return Except(parser, "[Bb]ootstrap", "do not declare the bootstrap node, which already exists")


ROLE = _except_bootstrap(OneOf(roles.DECLARABLE))
TAINT_KEYS = {
    "key": Key(
        Except(
            scalars.label_key,
            f"{_match_any([RESERVED_TAINT_PREFIX])}.*|{_match_any([_BOOTSTRAP_LABEL])}",
            "use a key that does not belong to Kubernetes or the bootstrap node",
        ),
        if_missing="write a role's name, or a mapping of key, effect and value",
    ),
    "effect": Key(OneOf(roles.EFFECTS), default=roles.NO_SCHEDULE),
    "value": Key(scalars.label_value, default=""),
}


def parse_taint(value: object) -> Taint:
    if isinstance(value, str):
        return Taint(roles.format_label_key(ROLE(value)))
    problems: Problems = []
    taint = ParsedMapping(TAINT_KEYS, value, "taint", problems)
    if problems:
        causes = ", and ".join(f"{problem.path} {problem.message}" for problem in problems[:3])
        raise scalars.InvalidValueError(f"is invalid, because {causes}", str(problems[0].hint))
    return Taint(**taint.values)


_ROLES = ListOf(ROLE, may_be_empty=False)
_TAINTS = ListOf(parse_taint, identify=lambda taint: (taint.key, taint.effect))
_LABEL_KEY = Except(
    scalars.label_key,
    _match_any([*roles.format_label_keys(roles.CORE + roles.INTERNAL), *RESERVED_LABELS]),
    "remove the label; the keys roles, profile and version set those that you may choose",
)
_LABELS = Entries(_LABEL_KEY, Key(scalars.label_value, default=""))
# Which profiles exist is only known once the whole declaration has been read.
_PROFILE = _except_bootstrap(scalars.text)
_LOGIN_KEYS = {
    "port": Key(scalars.port, "SSH port.", SshSpec.port),
    "user": Key(scalars.user, "Account to log in as.", SshSpec.user),
    "key_path": Key(scalars.absolute_path, "Path of the private key, inside `key_directory`."),
    "sudo": Key(scalars.boolean, "Whether commands need sudo.", SshSpec.sudo),
}
DEFAULTS_KEYS = {
    "profile": Key(_PROFILE, "Profile for nodes that set neither `profile` nor `roles`."),
    "version": Key(
        scalars.version,
        "MetalK8s version for nodes that do not set one, in quotes. Defaults to the cluster's"
        " version.",
    ),
    "ssh": Key(
        _LOGIN_KEYS,
        f"How the master logs in to a host. The key defaults to `{KEY_NAME}` in `key_directory`.",
    ),
}
_PROFILE_KEYS = {
    "roles": Key(
        _ROLES,
        "Roles of the profile's nodes. In the standalone deployment, `master` requires `etcd`.",
        if_missing=f"write at least one of {', '.join(roles.DECLARABLE)}",
    ),
    "taints": Key(
        _TAINTS,
        "Taints of the profile's nodes. Each is a role name (for its NoSchedule taint), or a"
        " mapping of `key`, `effect` and `value`. The effect defaults to NoSchedule. Keys under"
        f" `{RESERVED_TAINT_PREFIX}` are reserved for Kubernetes.",
    ),
    "labels": Key(_LABELS, "Additional labels for the profile's nodes."),
}
CUSTOM_PROFILES = Entries(
    Except(scalars.node_name, _match_any([roles.BOOTSTRAP, *PROFILES]), "choose another name"),
    Key(_PROFILE_KEYS),
)
_SSH_KEYS = {
    "host": Key(scalars.host, "IP address or DNS name. Defaults to `address`."),
    **{name: replace(key, default=None) for name, key in _LOGIN_KEYS.items()},
    "host_key": Key(
        scalars.host_key,
        "The line in one of the host's `/etc/ssh/ssh_host_*_key.pub`. If set, no other key is"
        " accepted from the host, regardless of `known_hosts`. It is also stored in an annotation"
        " on the Node.",
    ),
}
_SKIP = Key(CHECK_LIST, "Names of checks to skip on this node, in addition to `preflight:skip`.")
NODE_KEYS = {
    "profile": Key(_PROFILE, "A built-in or custom profile. Defaults to `defaults:profile`."),
    "roles": Key(
        _ROLES,
        "The node's roles. Cannot be combined with `profile`. In the standalone deployment,"
        " `master` requires `etcd`.",
    ),
    "taints": Key(_TAINTS, "The node's taints. Requires `roles`."),
    "address": Key(
        scalars.address,
        "The host's control-plane IP address, IPv4 or IPv6. It must be unique, outside the Pod and"
        " Service networks, and of their IP family. Different spellings of an IPv6 address count as"
        " the same address.",
        if_missing="write the node's control-plane IP",
    ),
    "version": Key(
        scalars.version, "The node's MetalK8s version, in quotes. Defaults to `defaults:version`."
    ),
    "labels": Key(
        _LABELS,
        "Additional labels. The labels of MetalK8s's own roles and those that registration sets are"
        " rejected.",
    ),
    "ssh": Key(
        _SSH_KEYS, "How the master logs in to this host. Omitted keys come from `defaults:ssh`."
    ),
    "preflight": Key({"skip": _SKIP}, "Preflight options for this host."),
}


@dataclass(frozen=True)
class NodeDefaults:
    """What node entries inherit or refer to."""

    # The built-in and custom profiles, by name.
    profiles: Mapping[str, Profile] = field(default_factory=lambda: PROFILES)
    key_directory: str = DEFAULT_KEY_DIRECTORY
    profile: str | None = None
    version: str | None = None
    # Its host is always empty.
    ssh: SshSpec = field(default_factory=lambda: SshSpec(""))
    # The fields of ``ssh`` that the declaration does not set.
    omitted_ssh: frozenset[str] = frozenset(ROSTER_KEYS)


def build_defaults(
    section: ParsedMapping, custom_profiles: Mapping[str, ParsedMapping], key_directory: str
) -> NodeDefaults:
    profiles = dict(PROFILES)
    for name, entry in custom_profiles.items():
        profiles[name] = Profile(name, **entry.values)
    built_in = SshSpec("", key_path=f"{key_directory}/{KEY_NAME}")
    return NodeDefaults(
        profiles,
        key_directory,
        profile=section.narrow("profile", OneOf(tuple(profiles))),
        version=section["version"],
        ssh=_inherit_ssh(section["ssh"], built_in, key_directory, host=""),
        omitted_ssh=frozenset(ROSTER_KEYS).difference(section["ssh"].given),
    )


def build_node(name: str, entry: ParsedMapping, defaults: NodeDefaults) -> NodeSpec:
    """If the entry has problems, the node is incomplete and must not be used."""
    profile = _choose_profile(entry, defaults)
    address = entry["address"] or ""
    version = entry["version"] or defaults.version or ""
    return NodeSpec(
        name,
        version,
        profile.roles,
        profile.taints,
        labels={**profile.labels, **entry["labels"]},
        ssh=_inherit_ssh(entry["ssh"], defaults.ssh, defaults.key_directory, host=address),
        address=address,
        profile=profile.name or None,
        omitted_ssh=defaults.omitted_ssh.difference(entry["ssh"].given),
        is_version_pinned=bool(version),
    )


def _choose_profile(entry: ParsedMapping, defaults: NodeDefaults) -> Profile:
    """An entry that sets ``roles`` and ``taints`` itself gets a profile with an empty name."""
    name = entry.narrow("profile", OneOf(tuple(defaults.profiles))) or defaults.profile
    if "roles" in entry.given or "taints" in entry.given:
        if "profile" in entry.given:
            hint = "set either profile, or roles and taints"
            entry.reject("profile", "is set together with roles or taints", hint)
        if "roles" not in entry.given:
            entry.reject("roles", "is missing", "set the roles of the node, too")
    elif name:
        return defaults.profiles[name]
    elif "profile" not in entry.given:
        hint = f"write one of {', '.join(defaults.profiles)}, or roles and taints"
        entry.reject("profile", "is missing", hint)
    return Profile("", entry["roles"], entry["taints"])


def _inherit_ssh(section: ParsedMapping, base: SshSpec, key_directory: str, host: str) -> SshSpec:
    values = {**vars(base), "host": host}
    for name in section.given.keys() & section.values.keys():
        value = section[name]
        if name == "key_path":
            value = section.narrow(name, scalars.key_path(key_directory))
        if value is not None:
            values[name] = value
    return SshSpec(**values)
