"""Describe existing Nodes as a declaration: the inverse of parsing it and registering its nodes.

A Node is described only if the plan of its description finds no difference. Labels and taints that
the kubelet, the controllers of Kubernetes, MetalK8s's deployment or this project set are not part
of the description.
"""

from __future__ import annotations

import fnmatch
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.config import settings
from metalk8s_expand.config.node_entry import RESERVED_LABELS, RESERVED_TAINTS, NodeDefaults
from metalk8s_expand.config.selection import Selection, is_glob, match_names
from metalk8s_expand.config.settings import PILLAR, WRONG_ARGUMENTS
from metalk8s_expand.errors import InvalidField, SettingsError
from metalk8s_expand.nodes import manifest, roles, ssh_annotations
from metalk8s_expand.nodes.manifest import NOTHING_OWNED, OwnedFields
from metalk8s_expand.nodes.node_addresses import get_internal_ip
from metalk8s_expand.nodes.roles import PROFILES, Profile, Taint
from metalk8s_expand.nodes.spec import DEFAULT_KEY_DIRECTORY, KEY_NAME, SshSpec
from metalk8s_expand.parsing import scalars
from metalk8s_expand.parsing.suggestions import join_names, suggest_names
from metalk8s_expand.sanitize import sanitize

Entry = dict[str, Any]

# Kubelets and cloud controllers set these labels.
KUBELET_LABELS = ("beta.kubernetes.io/", "kubelet.kubernetes.io/", "node.kubernetes.io/")
# MetalK8s's deployment gives these labels to each node that has none of its own.
LABELS_OF_METALK8S = {
    "topology.kubernetes.io/region": "default",
    "topology.kubernetes.io/zone": "default",
}
# Controllers set and remove these taints.
CONTROLLER_TAINTS = (RESERVED_TAINTS, "node.cloudprovider.kubernetes.io/")


@dataclass(frozen=True)
class Description:
    """The declaration of existing Nodes.

    ``pillar`` is the value of the pillar key ``metalk8s_expand``. ``undescribed`` has the reason of
    each Node that no declaration can describe. ``left_out`` lists the labels and taints of a
    described Node that stay as they are and that no declaration can name.
    """

    pillar: Mapping[str, Any] = field(default_factory=dict)
    undescribed: Mapping[str, str] = field(default_factory=dict)
    left_out: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


class _Unfit(Exception):
    """No declaration can describe this Node; the text is the reason."""


def describe_nodes(
    nodes: Mapping[str, NodeObject],
    owned: Mapping[str, OwnedFields],
    terms: NodeDefaults,
    version: str = "",
) -> Description:
    """Return the declaration that describes these Nodes.

    ``owned`` is what registrations set on each Node. ``terms`` are the profiles and the key
    directory that the declaration may use. ``version`` is the cluster's own version, which a node
    has without stating it.
    """
    entries: dict[str, Entry] = {}
    undescribed: dict[str, str] = {}
    left_out: dict[str, tuple[str, ...]] = {}
    for name, node_obj in nodes.items():
        known = owned.get(name, NOTHING_OWNED)
        try:
            entry, left = _entry(name, node_obj, known.of(node_obj), terms)
            _ensure_no_difference(entry, node_obj, known, terms)
        except _Unfit as error:
            undescribed[name] = sanitize(error)
            continue
        entries[name] = entry
        if left:
            left_out[name] = left
    # An entry may contradict that of an earlier node.
    for problem in settings.parse_with_problems(_pillar(entries, terms))[1]:
        name = problem.path.removeprefix(f"{PILLAR}:nodes:").partition(":")[0]
        if entries.pop(name, None) is not None:
            undescribed[name] = sanitize(problem)
    described = {name: left for name, left in left_out.items() if name in entries}
    return Description(_pillar(entries, terms, version), undescribed, described)


def select_names(selection: Selection, names: Collection[str]) -> list[str]:
    """Return the names of existing Nodes that the selection matches; all if it names none.

    Raises SettingsError with each name and glob that matches no Node.
    """
    patterns = selection.nodes or ()
    unknown = [name for name in patterns if not is_glob(name) and name not in names]
    problems = [
        InvalidField("nodes", name, "is not a Node of the cluster", remedy)
        for name, remedy in suggest_names(unknown, names).items()
    ]
    remedy = f"the Nodes are: {join_names(names)}"
    problems += [
        InvalidField("nodes", pattern, "matches no Node", remedy)
        for pattern in patterns
        if is_glob(pattern) and not fnmatch.filter(names, pattern)
    ]
    if problems:
        raise SettingsError(WRONG_ARGUMENTS, problems=problems)
    return match_names(selection.nodes, names)


def _entry(
    name: str, node_obj: NodeObject, owned: OwnedFields, terms: NodeDefaults
) -> tuple[Entry, tuple[str, ...]]:
    """Return the complete entry of one node, and the labels and taints that it leaves out."""
    labels = get_labels(node_obj)
    node_roles = roles.parse_roles(labels)
    if problem := _role_problem(node_roles):
        raise _Unfit(problem)
    version = str(labels.get(manifest.VERSION_LABEL) or "")
    if not version:
        raise _Unfit(
            f"it has no label {manifest.VERSION_LABEL}: kubectl label node {name}"
            f" {manifest.VERSION_LABEL}=VERSION"
        )
    annotations = (node_obj.get("metadata") or {}).get("annotations")
    try:
        ssh = ssh_annotations.parse_annotations(name, annotations, terms.key_directory)
    except SettingsError as error:
        raise _Unfit(error.summary) from error
    free, odd_labels = _labels(labels, owned)
    taints, odd_taints = _taints(node_obj, owned)
    profile = _profile(node_roles, taints, free, terms.profiles)
    entry = {
        **({"profile": profile.name} if profile else _role_entry(node_roles, taints)),
        "address": _address(node_obj, ssh),
        "version": version,
        "ssh": {key: value for key, value in vars(ssh).items() if value is not None},
        "labels": {
            key: value for key, value in free.items() if not profile or key not in profile.labels
        },
    }
    return entry, odd_labels + odd_taints


def _role_problem(node_roles: tuple[str, ...]) -> str:
    """Return why no declaration can have these roles, or an empty text."""
    if roles.BOOTSTRAP in node_roles:
        return "it is the bootstrap node, which exists already and is not declared"
    if not node_roles:
        known = ", ".join(roles.format_label_keys(roles.DECLARABLE))
        return f"it has no role: it has none of the labels {known}"
    if roles.MASTER in node_roles and roles.ETCD not in node_roles:
        return "it has the role master without etcd, and an API server uses its own member"
    return ""


def _address(node_obj: NodeObject, ssh: SshSpec) -> str:
    """Return the address that the kubelet reports; without a kubelet, the address of SSH."""
    reported = get_internal_ip(node_obj)
    try:
        return scalars.address(reported or ssh.host)
    except scalars.InvalidValueError as error:
        if reported:
            raise _Unfit(f"its InternalIP {reported} {error.message}") from error
        raise _Unfit(
            f"its address is unknown: no kubelet has reported one, and its SSH host {ssh.host}"
            f" {error.message}"
        ) from error


def _labels(
    labels: Mapping[str, Any], owned: OwnedFields
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the labels of the operator, and the role labels that others have set."""
    free, odd = {}, []
    for key, value in labels.items():
        if key in roles.format_label_keys(roles.KNOWN) or key in RESERVED_LABELS:
            continue
        if key.startswith(roles.LABEL_PREFIX) and key not in owned.labels:
            odd.append(f"label {key}")
        elif key in owned.labels or not (
            key.startswith(KUBELET_LABELS) or LABELS_OF_METALK8S.get(key) == value
        ):
            free[key] = str(value)
    return free, tuple(odd)


def _taints(node_obj: NodeObject, owned: OwnedFields) -> tuple[list[Taint], tuple[str, ...]]:
    """Return the taints of roles and of the operator, and those that no declaration can state."""
    kept, odd = [], []
    for item in (node_obj.get("spec") or {}).get("taints") or ():
        taint = Taint(str(item.get("key")), str(item.get("effect")), item.get("value") or "")
        if taint.key == roles.format_label_key(roles.BOOTSTRAP):
            odd.append(f"taint {taint.key}:{taint.effect}")
        elif (taint.key, taint.effect) in owned.taints or not taint.key.startswith(
            CONTROLLER_TAINTS
        ):
            kept.append(taint)
    return kept, tuple(odd)


def _profile(
    node_roles: tuple[str, ...],
    taints: Iterable[Taint],
    labels: Mapping[str, str],
    profiles: Mapping[str, Profile],
) -> Profile | None:
    """Return the profile of these roles and taints that has the most of the labels, or None."""
    fitting = [
        profile
        for profile in profiles.values()
        if set(profile.roles) == set(node_roles)
        and set(profile.taints) == set(taints)
        and profile.labels.items() <= labels.items()
    ]
    return max(fitting, key=lambda profile: len(profile.labels), default=None)


def _role_entry(node_roles: Iterable[str], taints: Iterable[Taint]) -> Entry:
    """Return the roles and taints of a node or a profile; the taint of a role is its name."""
    role_of = {Taint(roles.format_label_key(role)): role for role in roles.DECLARABLE}
    shown = [role_of.get(taint) or taint.as_dict() for taint in taints]
    return {"roles": list(node_roles), **({"taints": shown} if shown else {})}


def _ensure_no_difference(
    entry: Entry, node_obj: NodeObject, owned: OwnedFields, terms: NodeDefaults
) -> None:
    """Raise _Unfit if the parser refuses the entry, or if its plan would change the Node."""
    name = get_name(node_obj)
    declared, problems = settings.parse_with_problems(_pillar({name: entry}, terms))
    if problems:
        raise _Unfit("; ".join(map(str, problems)))
    shown = [
        f"{change.path} is {change.found!r} and would be {change.wanted!r}"
        for change in manifest.find_drift(declared.nodes[name], node_obj, owned)
    ]
    if shown:
        raise _Unfit(f"a registration would change it: {'; '.join(shown)}")


def _pillar(entries: Mapping[str, Entry], terms: NodeDefaults, version: str = "") -> dict[str, Any]:
    """Return the declaration with the values that most nodes have as defaults."""
    base = {
        "port": SshSpec.port,
        "user": SshSpec.user,
        "key_path": f"{terms.key_directory}/{KEY_NAME}",
        "sudo": False,
    }
    usual = {key: _most(entry["ssh"][key] for entry in entries.values()) for key in base}
    usual_version = version or _most(entry["version"] for entry in entries.values())
    defaults: dict[str, Any] = {}
    if usual_version and not version:
        defaults["version"] = usual_version
    ssh = {key: value for key, value in usual.items() if value not in (None, base[key])}
    if ssh:
        defaults["ssh"] = ssh
    used = {entry.get("profile") for entry in entries.values()}
    directory = terms.key_directory
    sections: dict[str, Any] = {
        "key_directory": directory if directory != DEFAULT_KEY_DIRECTORY else None,
        "profiles": {
            name: {
                **_role_entry(profile.roles, profile.taints),
                **({"labels": dict(profile.labels)} if profile.labels else {}),
            }
            for name, profile in terms.profiles.items()
            if name not in PROFILES and name in used
        },
        "defaults": defaults,
    }
    nodes = {name: _shortened(entry, usual, usual_version) for name, entry in entries.items()}
    return {**{key: value for key, value in sections.items() if value}, "nodes": nodes}


def _shortened(entry: Entry, usual: Mapping[str, Any], version: str | None) -> Entry:
    """Return the entry without the values that the defaults state."""
    short = {key: value for key, value in entry.items() if key not in ("version", "ssh", "labels")}
    if entry["version"] != version:
        short["version"] = entry["version"]
    if entry["labels"]:
        short["labels"] = entry["labels"]
    implied = {**usual, "host": entry["address"]}
    ssh = {key: value for key, value in entry["ssh"].items() if value != implied.get(key)}
    return {**short, "ssh": ssh} if ssh else short


def _most(values: Iterable[Any]) -> Any:
    """Return the most frequent value, of several the first; None without values."""
    counted = Counter(values).most_common(1)
    return counted[0][0] if counted else None
