"""Decide whether an existing Node may be changed, and which Pods must be drained first.

Labels and taints ignore disruption budgets.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import Change
from metalk8s_expand.cluster.nodes.node_addresses import list_internal_ips
from metalk8s_expand.cluster.nodes.presence import Presence
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads import drain_rules, placement
from metalk8s_expand.deployments.cluster_wide import versions
from metalk8s_expand.platform.console.formatting import format_count, format_first_names
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    PodObject,
    TaintData,
    get_annotations,
    get_labels,
    get_name,
    get_taints,
)
from metalk8s_expand.platform.messages import Command, Hint, Notice, Text, build_command, to_notice
from metalk8s_expand.platform.parsing.addresses import canonicalize
from metalk8s_expand.platform.sanitize import sanitize

REDEPLOY_REQUIRED_CODE = "roles-need-redeploy"

ListPods = Callable[[str], Iterable[PodObject]]

_LABEL_PREFIX = "metadata.labels["


def find_blocker(
    node: NodeSpec,
    node_obj: NodeObject,
    known_blocker: Notice | None = None,
    changing_roles: Collection[str] = (),
) -> Notice | None:
    """Return why an existing Node must not be changed to match its declaration.

    ``known_blocker`` replaces the message about another address, which the caller may have
    recognized from the node's etcd member. ``changing_roles`` may differ, because the caller also
    installs or removes their components.
    """
    if roles.has_role(node_obj, roles.BOOTSTRAP):
        return to_notice(f"{node.name} is the bootstrap node: remove it from the declaration")
    if termination.is_terminating(node_obj):
        return termination.explain(node_obj, node)
    if not health.is_deployed(node_obj):
        return None
    if relabeling := versions.explain_relabeling(node, node_obj):
        return relabeling
    if moved := _explain_address_change(node, node_obj):
        return known_blocker or moved
    return _explain_role_change(node, node_obj, changing_roles)


def find_patch_blocker(
    node: NodeSpec,
    node_obj: NodeObject,
    changes: Sequence[Change],
    added_roles: Collection[str],
    list_pods: ListPods,
    may_stop: Callable[[PodObject], bool],
) -> Notice | None:
    """Check the Node as it is just before the patch. Its roles decide what runs on the node."""
    changes_roles = changes and set(roles.parse_roles(get_labels(node_obj))) != set(node.roles)
    blocker = find_blocker(node, node_obj, changing_roles=added_roles) if changes_roles else None
    if blocker := blocker or versions.explain_relabeling(node, node_obj):
        return blocker
    displaced = SchedulingChange.create(node, node_obj, changes).find_displaced(list_pods)
    if pods := [pod for pod in displaced if not may_stop(pod)]:
        return to_notice(Hint(describe_displaced(pods), "; to drain them first: ", node.command()))
    return None


def _explain_address_change(node: NodeSpec, node_obj: NodeObject) -> Notice | None:
    """A Node that is Ready at another address belongs to another host, unless that has moved."""
    addresses = list_internal_ips(node_obj)
    has_moved = addresses and node.address and canonicalize(node.address) not in addresses
    if not has_moved or health.find_ready_problems(node_obj):
        return None
    message = Hint(
        f"{node.name} is deployed and Ready at {', '.join(addresses)}, but declared at"
        f" {node.address}: correct the address or the name; if the host has moved, run on it: ",
        Command("systemctl stop kubelet"),
        "; once the Node is not Ready, run: ",
        node.replace_commands() if node.is_etcd else node.command(redeploy=True),
    )
    if not node.arguments:
        message = Hint(message, "; if a new host is to replace it: ", format_replacement(node))
    return to_notice(message)


def _explain_role_change(
    node: NodeSpec, node_obj: NodeObject, changing_roles: Collection[str]
) -> Notice | None:
    current = roles.parse_roles(get_labels(node_obj))
    added = roles.subtract_core_roles(health.list_added_roles(node, node_obj), changing_roles)
    difference = (
        f"{node.name} is deployed with the roles {', '.join(current) or 'none'},"
        f" but declared with {', '.join(node.roles)}"
    )
    if removed := roles.subtract_core_roles(current, [*node.roles, *changing_roles]):
        # With the added roles, the declaration would be rejected for lack of ``redeploy``.
        keep = _format_declaration({*node.roles, *removed}.difference(added))
        return _describe_removed_roles(node, difference, removed, keep)
    if added:
        message = Hint(f"{difference}. To add {', '.join(added)}: ", node.command(redeploy=True))
        return Notice(REDEPLOY_REQUIRED_CODE, message, node.name)
    return None


def find_unlabeled_member(
    node: NodeSpec, node_obj: NodeObject | None, members: Sequence[Member]
) -> Notice | None:
    """Return a problem if the node has an etcd voter that neither its entry nor its Node shows."""
    presence = Presence.in_cluster(node.name, node_obj, members)
    if not presence.member or node.is_etcd or roles.ETCD in Presence(node_obj).roles:
        return None
    difference = f"{node.name} has an etcd member, but is declared with {', '.join(node.roles)}"
    removed = presence.list_undeclared_roles(node)
    keep = Hint(_format_declaration({*node.roles, *removed}))
    if presence.has_role_labels:
        # Otherwise the role would count as a new one, for which the host must have no etcd.
        label = Command(f"kubectl label node {node.name} {roles.format_label_key(roles.ETCD)}=")
        keep = Hint(keep, ", and restore its label, on the bootstrap node: ", label)
    return _describe_removed_roles(node, difference, removed, keep)


def _describe_removed_roles(
    node: NodeSpec, difference: str, removed: Collection[str], keep: Text
) -> Notice:
    message = Hint(
        f"{difference}. To keep it running, declare ",
        keep,
        f"; to take away {', '.join(removed)}, which drains and wipes it: ",
        format_replacement(node),
    )
    return Notice("roles-need-replacement", message, node.name)


def format_replacement(node: NodeSpec) -> Command:
    """Return the command that replaces a node. ``replace_node`` needs an entry in the pillar."""
    return node.replace_commands() if node.arguments else build_command("replace_node", node.name)


def _format_declaration(node_roles: set[str]) -> str:
    names = [name for name, profile in roles.PROFILES.items() if set(profile.roles) == node_roles]
    if names:
        return f"the profile {' or '.join(names)}"
    return f"roles: [{', '.join(role for role in roles.KNOWN if role in node_roles)}]"


@dataclass(frozen=True)
class SchedulingChange:
    """A Node before and after a change of its labels and taints."""

    before: NodeObject
    after: NodeObject

    @classmethod
    def create(
        cls, node: NodeSpec, node_obj: NodeObject, changes: Sequence[Change]
    ) -> SchedulingChange:
        wanted = {change.path: change.wanted for change in changes}
        merged = dict(get_labels(node_obj)) | {
            path.removeprefix(_LABEL_PREFIX).removesuffix("]"): value
            for path, value in wanted.items()
            if path.startswith(_LABEL_PREFIX)
        }
        labels = {key: value for key, value in merged.items() if value is not None}

        def is_changed(taint: TaintData) -> bool:
            return f"spec.taints[{taint['key']}:{taint['effect']}]" in wanted

        kept = [taint for taint in get_taints(node_obj) if not is_changed(taint)]
        added = filter(is_changed, (taint.as_dict() for taint in node.taints))
        after = node_obj.copy()
        after["metadata"] = {**node_obj["metadata"], "labels": labels}
        after["spec"] = {**node_obj.get("spec", {}), "taints": [*kept, *added]}
        return cls(node_obj, after)

    @property
    def may_displace(self) -> bool:
        """Whether any Pod could be affected. Even a new label can break a node affinity."""
        is_relabeled = get_labels(self.before) != get_labels(self.after)
        return health.is_deployed(self.before) and bool(is_relabeled or self._evicting_taints)

    @property
    def only_drops_labels(self) -> bool:
        is_subset = get_labels(self.after).items() <= get_labels(self.before).items()
        return is_subset and get_taints(self.after) == get_taints(self.before)

    @property
    def _evicting_taints(self) -> list[TaintData]:
        old = get_taints(self.before)
        new = [taint for taint in get_taints(self.after) if taint not in old]
        return [taint for taint in new if taint["effect"] == "NoExecute"]

    def displaces(self, pod: PodObject) -> bool:
        if drain_rules.MIRROR_ANNOTATION in get_annotations(pod) or drain_rules.has_finished(pod):
            return False
        spec = pod.get("spec") or {}
        # A DaemonSet deletes such a Pod at once. The kubelet rejects any other at its next start:
        # https://github.com/kubernetes/kubernetes/issues/124586
        if placement.selects_node(spec, self.before) > placement.selects_node(spec, self.after):
            return True
        return not all(placement.tolerates_forever(spec, each) for each in self._evicting_taints)

    def find_displaced(self, list_pods: ListPods) -> list[PodObject]:
        pods = list_pods(get_name(self.before)) if self.may_displace else ()
        return [pod for pod in pods if self.displaces(pod) and not termination.is_terminating(pod)]


def describe_displaced(pods: Sequence[PodObject]) -> str:
    names = sorted(sanitize(drain_rules.format_pod_name(pod)) for pod in pods)
    count = format_count(len(names), "Pod")
    return f"its new labels or taints displace {count}: {format_first_names(names)}"
