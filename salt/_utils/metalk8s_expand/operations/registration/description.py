"""Generate a declaration from existing Nodes.

A Node is included only if registering its entry would not change it. Labels and taints that an
agent may maintain are left out, because a declaration would fight that agent over them.

A Node's ``managedFields`` tell them apart. Agents cannot be listed, because a client's default name
as a field manager is that of its program. So the operators' clients are recognized, and any other
manager may be an agent.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.node_entry import (
    RESERVED_LABELS,
    RESERVED_TAINT_PREFIX,
    NodeDefaults,
)
from metalk8s_expand.cluster.nodes import manifest, roles, ssh_annotations, termination
from metalk8s_expand.cluster.nodes.manifest import NOTHING_OWNED, OwnedFields
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.nodes.roles import Profile, Taint
from metalk8s_expand.cluster.nodes.spec import DEFAULT_KEY_DIRECTORY, KEY_NAME, SshSpec
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.objects import (
    FIELD_MANAGER,
    NodeObject,
    get_annotations,
    get_labels,
    get_metadata,
    get_name,
    get_taints,
)
from metalk8s_expand.platform.messages import Command, Hint, join_hints
from metalk8s_expand.platform.parsing.addresses import canonicalize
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
# Every browser has this name, and so has MetalK8s's UI.
BROWSER = "Mozilla"
# Beyond ten managers, the API server merges the oldest ones under this name, whoever they are.
MERGED_MANAGERS = "ancient-changes"
NODE_CONTROLLER = "kube-controller-manager"

# A node or a profile, as it is written in the pillar.
NodeEntry = dict[str, Any]


@dataclass(frozen=True)
class GeneratedPillar:
    # The value of the pillar key ``metalk8s_expand``.
    pillar: dict[str, Any]
    # Why each omitted Node cannot be declared, by node name.
    undescribed: Mapping[str, Hint]
    # Labels and taints that are not declared and will stay on the Node, by node name.
    left_out: Mapping[str, tuple[str, ...]]


def describe_nodes(
    nodes: Mapping[str, NodeObject],
    owned: Mapping[str, OwnedFields],
    defaults: NodeDefaults,
    cluster_version: str = "",
) -> GeneratedPillar:
    """Declare these Nodes exactly as they are, with the profiles of the current ``defaults``."""
    entries, undescribed, left_out = {}, {}, {}
    for name, node_obj in nodes.items():
        record = owned.get(name, NOTHING_OWNED).restrict_to(node_obj)
        try:
            _ensure_declarable(node_obj)
            entry, omitted = _build_entry(node_obj, record, defaults)
            _ensure_no_difference(entry, node_obj, record, defaults)
        except SettingsError as error:
            undescribed[name] = error.summary.transform(sanitize)
            continue
        entries[name] = entry
        if omitted:
            left_out[name] = tuple(map(sanitize, omitted))
    # Entries that are valid on their own may still conflict, for example by sharing an address.
    _, problems = settings.parse_with_problems(_build_declaration(entries, defaults))
    for problem in problems:
        name = problem.path.removeprefix(f"{settings.PILLAR}:nodes:").partition(":")[0]
        if entries.pop(name, None):
            undescribed[name] = Hint(problem).transform(sanitize)
            left_out.pop(name, None)
    for entry in entries.values():
        # After an upgrade of the cluster, a stated version would be the old one.
        if entry["version"] == cluster_version:
            del entry["version"]
    return GeneratedPillar(_build_declaration(entries, defaults), undescribed, left_out)


def _ensure_declarable(node_obj: NodeObject) -> None:
    labels = get_labels(node_obj)
    if termination.is_terminating(node_obj):
        raise SettingsError(Hint(termination.explain(node_obj)))
    if roles.has_role(node_obj, roles.BOOTSTRAP):
        raise SettingsError("it is the bootstrap node, which exists already and is not declared")
    if not roles.parse_roles(labels):
        known = ", ".join(roles.format_label_keys(roles.DECLARABLE))
        raise SettingsError(f"it has no role: it has none of the labels {known}")
    if not labels.get(manifest.VERSION_LABEL):
        fix = Command(f"kubectl label node {get_name(node_obj)} {manifest.VERSION_LABEL}=VERSION")
        raise SettingsError(Hint("it has no version label; set it on the bootstrap node: ", fix))


def _ensure_no_difference(
    entry: NodeEntry, node_obj: NodeObject, owned: OwnedFields, defaults: NodeDefaults
) -> None:
    name = get_name(node_obj)
    declared, problems = settings.parse_with_problems(_build_declaration({name: entry}, defaults))
    if problems:
        raise SettingsError(join_hints(problems))
    node = replace(declared.nodes[name], omitted_ssh=frozenset())
    differences = [
        f"{change.path} is {change.found!r} and would be {change.wanted!r}"
        for change in manifest.find_drift(node, node_obj, owned)
    ]
    if differences:
        raise SettingsError(f"a registration would change it: {'; '.join(differences)}")


def _build_declaration(entries: Mapping[str, NodeEntry], defaults: NodeDefaults) -> dict[str, Any]:
    declaration: dict[str, Any] = {}
    if defaults.key_directory != DEFAULT_KEY_DIRECTORY:
        declaration["key_directory"] = defaults.key_directory
    used = {entry.get("profile") for entry in entries.values()}
    for name, profile in defaults.profiles.items():
        if name in used and name not in roles.PROFILES:
            definition = _describe_roles(profile.roles, profile.taints)
            if profile.labels:
                definition["labels"] = dict(profile.labels)
            declaration.setdefault("profiles", {})[name] = definition
    return {**declaration, "nodes": dict(entries)}


def _build_entry(
    node_obj: NodeObject, owned: OwnedFields, defaults: NodeDefaults
) -> tuple[NodeEntry, list[str]]:
    """Return a Node's entry, and the labels and taints that are left out of it."""
    name, annotations = get_name(node_obj), get_annotations(node_obj)
    ssh = ssh_annotations.parse_annotations(name, annotations, defaults.key_directory)
    address = canonicalize(get_internal_ip(node_obj) or ssh.host)
    node_roles = roles.parse_roles(get_labels(node_obj))
    agent_labels, has_agent_taints = _find_agent_fields(node_obj)
    labels, omitted_labels = _split_labels(node_obj, owned, agent_labels)
    taints, omitted_taints = _split_taints(node_obj, owned, has_agent_taints, defaults.profiles)

    matching = [
        profile
        for profile in defaults.profiles.values()
        if (set(profile.roles), set(profile.taints)) == (set(node_roles), set(taints))
        and profile.labels.items() <= labels.items()
    ]
    if profile := max(matching, key=lambda each: len(each.labels), default=None):
        entry: NodeEntry = {"profile": profile.name}
        labels = {key: value for key, value in labels.items() if key not in profile.labels}
    else:
        entry = _describe_roles(node_roles, taints)
    entry |= {"address": address, "version": get_labels(node_obj)[manifest.VERSION_LABEL]}
    if labels:
        entry["labels"] = labels
    if login := _describe_login(ssh, address, defaults):
        entry["ssh"] = login
    return entry, omitted_labels + omitted_taints


def _describe_roles(node_roles: Sequence[str], taints: Sequence[Taint]) -> NodeEntry:
    role_by_taint = {Taint(roles.format_label_key(role)): role for role in roles.DECLARABLE}
    entry: NodeEntry = {"roles": list(node_roles)}
    if taints:
        entry["taints"] = [role_by_taint.get(taint) or taint.as_dict() for taint in taints]
    return entry


def _describe_login(ssh: SshSpec, address: str, defaults: NodeDefaults) -> dict[str, object]:
    """An entry must mean the same in the current declaration, and in one without defaults."""
    built_in = SshSpec(address, key_path=f"{defaults.key_directory}/{KEY_NAME}")
    inherited = replace(defaults.ssh, host=address)
    return {
        key: value
        for key, value in vars(ssh).items()
        if not value == getattr(built_in, key) == getattr(inherited, key)
    }


def _split_labels(
    node_obj: NodeObject, owned: OwnedFields, agent_labels: Collection[str]
) -> tuple[dict[str, str], list[str]]:
    """Return the labels to declare, and those of agents and unknown roles, which are left out."""
    declared, omitted = {}, []
    for key, value in get_labels(node_obj).items():
        if key in roles.format_label_keys(roles.KNOWN) or key in RESERVED_LABELS:
            continue
        if key in owned.labels:
            declared[key] = value
        elif manifest.is_routine_label(key, value):
            continue
        elif key in agent_labels or key.startswith(roles.LABEL_PREFIX):
            omitted.append(f"label {key}")
        else:
            declared[key] = value
    return declared, omitted


def _split_taints(
    node_obj: NodeObject,
    owned: OwnedFields,
    has_agent_taints: bool,
    profiles: Mapping[str, Profile],
) -> tuple[list[Taint], list[str]]:
    """Return the taints to declare, and those that are left out."""
    in_profiles = {taint for profile in profiles.values() for taint in profile.taints}
    declared, omitted = [], []
    for raw in get_taints(node_obj):
        taint = Taint(raw["key"], raw["effect"], raw.get("value") or "")
        if (taint.key, taint.effect) in owned.taints or taint in in_profiles:
            declared.append(taint)
        elif taint.key.startswith(CONTROLLER_TAINT_PREFIXES):
            continue
        elif (
            # If it were temporary, restoring it would evict the node's Pods.
            taint.effect == "NoExecute"
            or taint.key == roles.format_label_key(roles.BOOTSTRAP)
            or (has_agent_taints and not roles.is_core_role_key(taint.key))
        ):
            omitted.append(f"taint {taint.key}:{taint.effect}")
        else:
            declared.append(taint)
    return declared, omitted


def _find_agent_fields(node_obj: NodeObject) -> tuple[set[str], bool]:
    """Return the labels that only agents manage, and whether any taint may be an agent's.

    A label without a manager predates that record, so nothing suggests an agent. The taints are one
    atomic list, which its last writer manages as a whole.
    """
    labels: dict[str, set[str]] = {}
    taint_writers = set()
    for entry in get_metadata(node_obj).get("managedFields") or ():
        manager, fields = entry.get("manager") or "", entry.get("fieldsV1", {})
        keys = fields.get("f:metadata", {}).get("f:labels", {})
        labels.setdefault(manager, set()).update(key.removeprefix("f:") for key in keys)
        if "f:taints" in fields.get("f:spec", {}):
            taint_writers.add(manager)
    agents = {manager for manager, keys in labels.items() if not _is_operator(manager, keys)}
    by_agents = {key for manager in agents for key in labels[manager]}
    by_operators = {key for manager in labels.keys() - agents for key in labels[manager]}
    # The node controller writes the list on every Node, which says nothing about the other taints.
    return by_agents - by_operators, bool(taint_writers & (agents - {NODE_CONTROLLER}))


def _is_operator(manager: str, label_keys: Collection[str]) -> bool:
    """Any tool that has given the Node a role acts for an operator.

    The version label is no such sign: an upgrade writes it under the name of all Python clients.
    """
    # kubectl appends its subcommand, as in "kubectl-label".
    if manager in (FIELD_MANAGER, BROWSER) or manager.startswith("kubectl"):
        return True
    return manager != MERGED_MANAGERS and any(map(roles.is_core_role_key, label_keys))
