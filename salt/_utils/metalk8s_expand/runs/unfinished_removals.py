"""Say which removals stand, so that nothing undoes or revives one by accident.

Before its first destructive action, a removal is only our cordon: the journal's intent just says
which command has set it. From that action on, the journal records that the host has left.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import cordon, health, manifest, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_uid
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Problem,
    Text,
    build_command,
    label_with_node,
)
from metalk8s_expand.runs.journal.record import DepartedHost, JournalRecord, RemovalIntent
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH, compute_digest

REMOVED_CODE = "node-removed"


@dataclass(frozen=True)
class UnfinishedRemoval:
    """A node that the operator wants removed or replaced, as its open intent says."""

    name: str
    intent: RemovalIntent
    node_obj: NodeObject | None
    is_declared: bool
    # Whether it is past its point of no return, after which only a deployment restores the node.
    is_dismantled: bool

    @property
    def noun(self) -> str:
        return "replacement" if self.intent.new else "removal"

    @property
    def command(self) -> Command:
        """The command that finishes it."""
        arguments = dict(self.intent.arguments)
        if self.node_obj and not health.find_ready_problems(self.node_obj):
            # A host that has come back can no longer be removed by force.
            arguments.pop("force", None)
        if new := self.intent.new:
            arguments = {"new": None if new == self.name else new, **arguments}
            return build_command("replace_node", self.name, **arguments)
        # Release 0.5.0 could turn a replacement into a removal, which does not take ``probe``.
        return build_command("remove_node", self.name, **{**arguments, "probe": None})

    @property
    def advice(self) -> Hint:
        """The ways to continue, starting with the harmless one."""
        finish = Hint("to finish it: ", self.command)
        if self.node_obj is None or termination.is_terminating(self.node_obj):
            return finish
        keep: Text = "declare it as it was before, and expand it"
        if self.is_declared and self.intent.new != self.name:
            keep = build_command("expand", self.name)
        elif cordon.is_cordoned_by_us(self.node_obj) and not self.is_dismantled:
            keep = Command(f"kubectl uncordon {self.name}")
        return Hint("to keep the node after all: ", keep, "; ", finish)

    def describe(self, active_run: str | None) -> Problem:
        if self.intent.run == active_run:
            follow = build_command("status", follow=True)
            message = Hint(f"its {self.noun} is in progress; follow it: ", follow)
            return label_with_node("node-in-progress", self.name, message)
        message = Hint(f"its {self.noun} is unfinished; ", self.advice)
        return label_with_node("removal-unfinished", self.name, message)


Removals = Mapping[str, UnfinishedRemoval]


def observe_removal(
    record: JournalRecord, name: str, node_obj: NodeObject | None, declared: Collection[str]
) -> UnfinishedRemoval:
    intent = record.get(name).removal
    assert intent is not None
    return UnfinishedRemoval(name, intent, node_obj, name in declared, record.is_dismantled(name))


def select_open(
    record: JournalRecord | None, node_objects: Mapping[str, NodeObject], declared: Collection[str]
) -> Removals:
    if record is None:
        return {}
    removals = (
        observe_removal(record, name, node_objects.get(name), declared)
        for name, node in record.nodes.items()
        if node.removal
    )
    return {each.name: each for each in removals if _is_open(each, declared)}


def find_left_out(
    record: JournalRecord | None,
    node_objects: Mapping[str, NodeObject],
    declared: Mapping[str, NodeSpec],
) -> dict[str, Problem]:
    """Return why a command must leave some declared nodes alone, unless it names them exactly."""
    reasons = {}
    for name, node in record.nodes.items() if record else ():
        if node.departure and name in declared and _is_same_host(node.departure, declared[name]):
            message = Hint(
                "it was removed, so it is left out; delete it from the declaration, or to add it"
                " after all: ",
                declared[name].command(),
            )
            reasons[name] = label_with_node(REMOVED_CODE, name, message)
    for name, removal in select_open(record, node_objects, declared).items():
        if name in declared:
            message = Hint(f"its {removal.noun} has begun, so it is left out; ", removal.advice)
            reasons[name] = label_with_node("node-leaving", name, message)
    return reasons


def describe_host(addresses: Iterable[str], host_key: str | None, now: float) -> DepartedHost:
    return DepartedHost(tuple(sorted(set(addresses))), _hash_host_key(host_key), now)


def index_advice(removals: Removals) -> dict[str, Text]:
    """Return what a check advises instead of ``expand``, for each node that takes part in one."""
    return {
        node: f"see the {removal.noun} of {name}"
        for name, removal in removals.items()
        for node in filter(None, (name, removal.intent.new))
    }


def _is_open(removal: UnfinishedRemoval, declared: Collection[str]) -> bool:
    intent, node_obj = removal.intent, removal.node_obj
    # A replacement without its new node must not turn into a removal.
    if intent.new and intent.new not in declared:
        return False
    if node_obj and _was_added_again(node_obj, intent):
        return False
    return removal.is_dismantled or cordon.is_cordoned_by_us(node_obj or {})


def _was_added_again(node_obj: NodeObject, intent: RemovalIntent) -> bool:
    """Return whether this is a later Node of the same name, such as one from MetalK8s's UI."""
    if manifest.is_self_registered(node_obj):
        return False
    return get_uid(node_obj) != intent.uid if intent.uid else not cordon.is_cordoned(node_obj)


def _is_same_host(host: DepartedHost, node: NodeSpec) -> bool:
    has_other_key = len({host.host_key, _hash_host_key(node.ssh.host_key)} - {""}) > 1
    return (node.address in host.addresses or not host.addresses) and not has_other_key


def _hash_host_key(key: str | None) -> str:
    # A comment may follow the key's type and data.
    return compute_digest({"key": key.split()[:2]})[:SHORT_DIGEST_LENGTH] if key else ""
