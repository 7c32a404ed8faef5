"""Generate a declaration from existing Nodes.

This is the inverse of creating Node objects from the pillar. A Node is included only if applying
the generated entry would not change it. Labels and taints that an agent may maintain are omitted,
because a declaration would fight that agent over them.

A Node's ``managedFields`` tell them apart. Agents cannot be listed, because a client's default name
as a field manager is that of its program. So the operators' clients are recognized, and any other
manager may be an agent.
"""

from __future__ import annotations

import fnmatch
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypedDict

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.arguments import Selection, is_glob, match_names
from metalk8s_expand.cluster.config.node_entry import (
    RESERVED_LABELS,
    RESERVED_TAINT_PREFIX,
    NodeDefaults,
)
from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE, PILLAR
from metalk8s_expand.cluster.nodes import manifest, roles, ssh_annotations
from metalk8s_expand.cluster.nodes.manifest import NOTHING_OWNED, OwnedFields
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.nodes.roles import PROFILES, Profile, Taint
from metalk8s_expand.cluster.nodes.spec import DEFAULT_KEY_DIRECTORY, KEY_NAME, SshSpec
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.kubernetes.objects import (
    FIELD_MANAGER,
    ManagedFieldsEntry,
    NodeObject,
    get_labels,
    get_metadata,
    get_name,
    get_taints,
)
from metalk8s_expand.platform.messages import Command, Hint, Text, join_hints
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.parsing.reader import join_names, suggest_names
from metalk8s_expand.platform.sanitize import sanitize

# Controllers set and remove these taints. Unlike a label, one taint has no manager to show that.
CONTROLLER_TAINT_PREFIXES = (
    RESERVED_TAINT_PREFIX,
    "node.cloudprovider.kubernetes.io/",
    "node.scality.com/",
    "DeletionCandidateOfClusterAutoscaler",
    "ToBeDeletedByClusterAutoscaler",
    "weave.works/kured",
)
# kubectl appends its subcommand, as in "kubectl-label".
KUBECTL_PREFIX = "kubectl"
# Every browser has this name, and so has MetalK8s's UI.
BROWSER = "Mozilla"
# Beyond ten managers, the API server merges the oldest ones under this name, whoever they are.
MERGED_MANAGERS = "ancient-changes"
NODE_CONTROLLER = "kube-controller-manager"


class EntryData(TypedDict, total=False):
    """The settings of one node as written in the pillar, such as its address and roles.

    The pillar's ``defaults`` and ``profiles`` have the same form.
    """

    profile: str
    roles: list[str]
    # Each is the name of a role, or a mapping with key, effect and value.
    taints: list[object]
    address: str
    version: str
    labels: dict[str, str]
    # Indexed by the field names of SshSpec.
    ssh: dict[str, object]


class DeclarationData(TypedDict, total=False):
    """The value of the pillar key ``metalk8s_expand``: the nodes and the settings they share."""

    key_directory: str
    profiles: dict[str, EntryData]
    defaults: EntryData
    nodes: dict[str, EntryData]


@dataclass(frozen=True)
class GeneratedPillar:
    """Pillar data generated from existing Nodes, and whatever the pillar cannot express."""

    pillar: DeclarationData
    # Why each omitted Node cannot be declared, by node name.
    undescribed: Mapping[str, Hint] = field(default_factory=dict)
    # Labels and taints that are not declared and will stay on the Node, by node name.
    left_out: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


class _NotDescribableError(Exception):
    """An existing Node cannot be expressed as a pillar entry."""

    def __init__(self, reason: Text) -> None:
        super().__init__(str(reason))
        self.reason = Hint(reason)


def describe_nodes(
    nodes: Mapping[str, NodeObject],
    owned: Mapping[str, OwnedFields],
    defaults: NodeDefaults,
    cluster_version: str = "",
) -> GeneratedPillar:
    """Declare these Nodes exactly as they are. Those at ``cluster_version`` get no version."""
    entries: dict[str, EntryData] = {}
    undescribed: dict[str, Hint] = {}
    left_out: dict[str, tuple[str, ...]] = {}
    for name, node_obj in nodes.items():
        record = owned.get(name, NOTHING_OWNED)
        try:
            entry, undeclarable = _build_entry(
                name, node_obj, record.restrict_to(node_obj), defaults
            )
            _ensure_no_difference(entry, node_obj, record, defaults)
        except _NotDescribableError as error:
            undescribed[name] = error.reason.transform(sanitize)
            continue
        entries[name] = entry
        if undeclarable:
            left_out[name] = undeclarable
    # Entries that are valid on their own may still conflict, for example by sharing an address.
    _, problems = settings.parse_with_problems(_build_declaration(entries, defaults))
    for problem in problems:
        name = problem.path.removeprefix(f"{PILLAR}:nodes:").partition(":")[0]
        if entries.pop(name, None) is not None:
            undescribed[name] = Hint(problem).transform(sanitize)
            left_out.pop(name, None)
    declaration = _build_declaration(entries, defaults, cluster_version)
    return GeneratedPillar(declaration, undescribed, left_out)


def select_names(selection: Selection, names: Collection[str]) -> list[str]:
    """Return the matching Node names. Raise SettingsError for each pattern that matches none."""
    patterns = selection.nodes or ()
    unknown = [name for name in patterns if not is_glob(name) and name not in names]
    problems = [
        InvalidField("nodes", name, "is not a Node of the cluster", hint)
        for name, hint in suggest_names(unknown, names).items()
    ]
    hint = f"the Nodes are: {join_names(names)}"
    problems += [
        InvalidField("nodes", pattern, "matches no Node", hint)
        for pattern in patterns
        if is_glob(pattern) and not fnmatch.filter(names, pattern)
    ]
    if problems:
        raise SettingsError(INVALID_ARGUMENTS_MESSAGE, code="no-matching-node", problems=problems)
    return match_names(selection.nodes, names)


def _build_entry(
    name: str, node_obj: NodeObject, owned: OwnedFields, defaults: NodeDefaults
) -> tuple[EntryData, tuple[str, ...]]:
    """Return a Node's entry, still with its default values, and what is left out of it."""
    labels = get_labels(node_obj)
    node_roles = roles.parse_roles(labels)
    if roles.BOOTSTRAP in node_roles:
        raise _NotDescribableError(
            "it is the bootstrap node, which exists already and is not declared"
        )
    if not node_roles:
        known = ", ".join(roles.format_label_keys(roles.DECLARABLE))
        raise _NotDescribableError(f"it has no role: it has none of the labels {known}")
    version = str(labels.get(manifest.VERSION_LABEL) or "")
    if not version:
        raise _NotDescribableError(
            Hint(
                f"it has no label {manifest.VERSION_LABEL}; set it on the bootstrap node: ",
                Command(f"kubectl label node {name} {manifest.VERSION_LABEL}=VERSION"),
            )
        )
    annotations = (node_obj.get("metadata") or {}).get("annotations")
    try:
        ssh = ssh_annotations.parse_annotations(name, annotations, defaults.key_directory)
    except SettingsError as error:
        raise _NotDescribableError(error.summary) from error
    custom_labels, undeclarable_labels = _split_labels(node_obj, owned)
    taints, undeclarable_taints = _split_taints(node_obj, owned, defaults.profiles)
    profile = _find_profile(node_roles, taints, custom_labels, defaults.profiles)
    entry: EntryData
    if profile:
        entry = {"profile": profile.name}
        for key in profile.labels:
            del custom_labels[key]
    else:
        entry = _describe_roles(node_roles, taints)
    entry["address"] = _find_address(node_obj, ssh)
    entry["version"] = version
    entry["labels"] = custom_labels
    entry["ssh"] = {key: value for key, value in vars(ssh).items() if value is not None}
    return entry, undeclarable_labels + undeclarable_taints


def _find_address(node_obj: NodeObject, ssh: SshSpec) -> str:
    """Return the address that the kubelet reports, or else the SSH host."""
    reported = get_internal_ip(node_obj)
    try:
        return scalars.address(reported or ssh.host)
    except scalars.InvalidValueError as error:
        if reported:
            raise _NotDescribableError(f"its InternalIP {reported} {error.message}") from error
        raise _NotDescribableError(
            f"its address is unknown: no kubelet has reported one, and its SSH host {ssh.host}"
            f" {error.message}"
        ) from error


def _split_labels(
    node_obj: NodeObject, owned: OwnedFields
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the labels to declare, and those of agents and unknown roles, which are left out."""
    agent_labels = _find_agent_labels(node_obj)
    custom = {}
    undeclarable = []
    for key, value in get_labels(node_obj).items():
        if key in roles.format_label_keys(roles.KNOWN) or key in RESERVED_LABELS:
            continue
        if key in owned.labels:
            custom[key] = str(value)
        elif manifest.is_routine_label(key, value):
            continue
        elif key in agent_labels or key.startswith(roles.LABEL_PREFIX):
            undeclarable.append(sanitize(f"label {key}"))
        else:
            custom[key] = str(value)
    return custom, tuple(undeclarable)


def _split_taints(
    node_obj: NodeObject, owned: OwnedFields, profiles: Mapping[str, Profile]
) -> tuple[list[Taint], tuple[str, ...]]:
    """Return the taints to declare, and those that are left out.

    If another client's NoExecute taint were temporary, restoring it would evict the node's Pods. If
    an agent has changed the list last, any custom taint may be its own.
    """
    is_agents_list = _has_agent_written_taints(node_obj)
    in_profiles = {taint for profile in profiles.values() for taint in profile.taints}
    declarable = []
    undeclarable = []
    for raw in get_taints(node_obj):
        taint = Taint(str(raw.get("key")), str(raw.get("effect")), raw.get("value") or "")
        if (taint.key, taint.effect) in owned.taints or taint in in_profiles:
            declarable.append(taint)
        elif taint.key.startswith(CONTROLLER_TAINT_PREFIXES):
            continue
        elif (
            taint.effect == "NoExecute"
            or taint.key == roles.format_label_key(roles.BOOTSTRAP)
            or (is_agents_list and not roles.is_core_role_key(taint.key))
        ):
            undeclarable.append(sanitize(f"taint {taint.key}:{taint.effect}"))
        else:
            declarable.append(taint)
    return declarable, tuple(undeclarable)


def _find_profile(
    node_roles: tuple[str, ...],
    taints: Iterable[Taint],
    labels: Mapping[str, str],
    profiles: Mapping[str, Profile],
) -> Profile | None:
    """Return the profile with exactly these roles and taints, and the most of these labels."""
    matching = [
        profile
        for profile in profiles.values()
        if set(profile.roles) == set(node_roles)
        and set(profile.taints) == set(taints)
        and profile.labels.items() <= labels.items()
    ]
    return max(matching, key=lambda profile: len(profile.labels), default=None)


def _describe_roles(node_roles: Iterable[str], taints: Collection[Taint]) -> EntryData:
    role_by_taint = {Taint(roles.format_label_key(role)): role for role in roles.DECLARABLE}
    entry: EntryData = {"roles": list(node_roles)}
    if taints:
        entry["taints"] = [role_by_taint.get(taint) or taint.as_dict() for taint in taints]
    return entry


def _ensure_no_difference(
    entry: EntryData, node_obj: NodeObject, owned: OwnedFields, defaults: NodeDefaults
) -> None:
    """Raise _NotDescribableError if a pillar entry is invalid or would change the existing Node."""
    name = get_name(node_obj)
    declared, problems = settings.parse_with_problems(_build_declaration({name: entry}, defaults))
    if problems:
        raise _NotDescribableError(join_hints(problems))
    node = replace(declared.nodes[name], omitted_ssh=frozenset())
    differences = [
        f"{change.path} is {change.found!r} and would be {change.wanted!r}"
        for change in manifest.find_drift(node, node_obj, owned)
    ]
    if differences:
        raise _NotDescribableError(f"a registration would change it: {'; '.join(differences)}")


def _build_declaration(
    entries: Mapping[str, EntryData], defaults: NodeDefaults, cluster_version: str = ""
) -> DeclarationData:
    """Assemble node entries into the value of the pillar key ``metalk8s_expand``.

    Its ``defaults`` section gets the most common SSH settings, for future nodes. It also gets the
    most common version, unless ``cluster_version`` is given, which nodes inherit anyway.
    """
    built_in_ssh = {
        "port": SshSpec.port,
        "user": SshSpec.user,
        "key_path": f"{defaults.key_directory}/{KEY_NAME}",
        "sudo": False,
    }
    common_ssh = {
        key: _find_most_common(entry["ssh"][key] for entry in entries.values())
        for key in built_in_ssh
    }
    common_version = cluster_version or _find_most_common(
        entry["version"] for entry in entries.values()
    )

    defaults_section: EntryData = {}
    if common_version and not cluster_version:
        defaults_section["version"] = common_version
    ssh = {
        key: value for key, value in common_ssh.items() if value not in (None, built_in_ssh[key])
    }
    if ssh:
        defaults_section["ssh"] = ssh

    declaration: DeclarationData = {}
    if defaults.key_directory != DEFAULT_KEY_DIRECTORY:
        declaration["key_directory"] = defaults.key_directory
    if profiles := _describe_custom_profiles(entries.values(), defaults.profiles):
        declaration["profiles"] = profiles
    if defaults_section:
        declaration["defaults"] = defaults_section
    # An entry must mean the same in this output, in the current declaration, and in an empty one.
    implied_ssh = {
        key: value
        for key, value in built_in_ssh.items()
        if value == common_ssh[key] == getattr(defaults.ssh, key)
    }
    declaration["nodes"] = {
        name: _omit_defaults(entry, implied_ssh, common_version) for name, entry in entries.items()
    }
    return declaration


def _describe_custom_profiles(
    entries: Iterable[EntryData], profiles: Mapping[str, Profile]
) -> dict[str, EntryData]:
    used = {entry.get("profile") for entry in entries}
    definitions = {}
    for name, profile in profiles.items():
        if name in used and name not in PROFILES:
            definitions[name] = _describe_roles(profile.roles, profile.taints)
            if profile.labels:
                definitions[name]["labels"] = dict(profile.labels)
    return definitions


def _omit_defaults(
    entry: EntryData, default_ssh: Mapping[str, object], default_version: str | None
) -> EntryData:
    short = entry.copy()
    if entry["version"] == default_version:
        del short["version"]
    if not entry["labels"]:
        del short["labels"]
    inherited = {**default_ssh, "host": entry["address"]}
    short["ssh"] = {
        key: value for key, value in entry["ssh"].items() if value != inherited.get(key)
    }
    if not short["ssh"]:
        del short["ssh"]
    return short


def _find_most_common(values: Iterable[Any]) -> Any:
    """Return the most frequent value (the first one in a tie), or None if there are no values."""
    counts = Counter(values).most_common(1)
    return counts[0][0] if counts else None


def _find_agent_labels(node_obj: NodeObject) -> set[str]:
    """Return the keys of the labels that have a manager, but no operator among their managers.

    A label has no manager only if it predates that record, or the record was cleared. Nothing then
    suggests an agent.
    """
    operators = _find_operators(node_obj)
    by_operators: set[str] = set()
    by_others: set[str] = set()
    for entry in _list_entries(node_obj):
        keys = by_operators if entry.get("manager") in operators else by_others
        keys.update(_list_label_keys(entry))
    return by_others - by_operators


def _has_agent_written_taints(node_obj: NodeObject) -> bool:
    """Return whether the last change to the Node's taints may be an agent's.

    The taints are one atomic list, which its last writer manages as a whole. The node controller
    writes it on every Node, so its name says nothing about the taints that are not its own.
    """
    known = {NODE_CONTROLLER, *_find_operators(node_obj)}
    return any(
        "f:taints" in entry.get("fieldsV1", {}).get("f:spec", {})
        and entry.get("manager") not in known
        for entry in _list_entries(node_obj)
    )


def _find_operators(node_obj: NodeObject) -> set[str]:
    """Return the managers that act for an operator.

    That includes any tool that has given the Node a role. The version label is no such sign,
    because an upgrade writes it with the default name of all Python clients.
    """
    operators = {FIELD_MANAGER, BROWSER}
    for entry in _list_entries(node_obj):
        manager = entry.get("manager") or ""
        has_set_role = any(map(roles.is_core_role_key, _list_label_keys(entry)))
        if manager.startswith(KUBECTL_PREFIX) or (has_set_role and manager != MERGED_MANAGERS):
            operators.add(manager)
    return operators


def _list_entries(node_obj: NodeObject) -> Sequence[ManagedFieldsEntry]:
    return get_metadata(node_obj).get("managedFields") or ()


def _list_label_keys(entry: ManagedFieldsEntry) -> Collection[str]:
    fields = entry.get("fieldsV1", {}).get("f:metadata", {}).get("f:labels", {})
    return [key.removeprefix("f:") for key in fields if key.startswith("f:")]
