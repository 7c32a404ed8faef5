"""Say which unfinished operation owns a node, so that nothing undoes or revives one by accident.

The journal only says what was asked. A record counts while the cluster agrees with it:

* A reboot owns its node as long as the cordon stands under which it has drained it.
* Before its first destructive action, a removal is only our cordon. From that action on, the
  journal records that the host has left. It takes the node over from a reboot.
* A replacement that adds its new node first stands from then on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import ClassVar

from metalk8s_expand.cluster.nodes import cordon, health, manifest, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_uid
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    build_command,
    label_with_node,
)
from metalk8s_expand.runs.journal.record import (
    DepartedHost,
    JournalRecord,
    RebootRecord,
    RemovalIntent,
)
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
    code: ClassVar[str] = "removal-unfinished"
    skip_code: ClassVar[str] = "node-leaving"

    @property
    def successor(self) -> str:
        return self.intent.new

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


@dataclass(frozen=True)
class UnfinishedReboot:
    """A node that a reboot has begun to change, and has not verified."""

    name: str
    record: RebootRecord
    node_obj: NodeObject
    noun: ClassVar[str] = "reboot"
    code: ClassVar[str] = "reboot-unfinished"
    skip_code: ClassVar[str] = code
    successor: ClassVar[str] = ""

    @property
    def advice(self) -> Hint:
        arguments = {"sls": self.record.sls or None, **self.record.arguments}
        finish = Hint("to finish it: ", build_command("reboot_node", self.name, **arguments))
        accept = "; or, to accept the node as it is after all: "
        return Hint(finish, accept, Command(f"kubectl uncordon {self.name}"))


Unfinished = UnfinishedRemoval | UnfinishedReboot
UnfinishedByNode = Mapping[str, Unfinished]


def describe(work: Unfinished) -> Notice:
    message = Hint(f"its {work.noun} is unfinished; ", work.advice)
    return label_with_node(work.code, work.name, message)


def explain_skip(work: Unfinished) -> Notice:
    message = Hint(f"its {work.noun} has begun, so it is left out; ", work.advice)
    return label_with_node(work.skip_code, work.name, message)


def observe_removal(
    record: JournalRecord, name: str, node_obj: NodeObject | None, declared: Collection[str]
) -> UnfinishedRemoval:
    intent = record.get(name).removal
    assert intent is not None
    return UnfinishedRemoval(name, intent, node_obj, name in declared, record.is_dismantled(name))


def select_open(
    record: JournalRecord | None, node_objects: Mapping[str, NodeObject], declared: Collection[str]
) -> UnfinishedByNode:
    if record is None:
        return {}
    removals = (
        observe_removal(record, name, node_objects.get(name), declared)
        for name, node in record.nodes.items()
        if node.removal
    )
    reboots: dict[str, Unfinished] = {
        name: UnfinishedReboot(name, each, node_objects[name])
        for name, each in record.reboots.items()
        if owns_node(each, node_objects.get(name, {}))
    }
    return reboots | {
        each.name: each for each in removals if _is_open(each, node_objects, declared)
    }


def owns_node(reboot: RebootRecord, node_obj: NodeObject) -> bool:
    """Whoever lifts the cordon accepts the node as it is, and a later cordon is another one."""
    if not reboot.baseline or get_uid(node_obj) != reboot.uid or not cordon.is_cordoned(node_obj):
        return False
    return cordon.describe_external_cordon(node_obj) == reboot.baseline.cordoned_by


def check_reboots(
    record: JournalRecord | None, node_objects: Mapping[str, NodeObject]
) -> dict[str, RebootRecord]:
    """Return the records of the existing Nodes. Only an owned one keeps its baseline."""
    return {
        name: each if owns_node(each, node_objects[name]) else replace(each, baseline=None)
        for name, each in (record.reboots if record else {}).items()
        if get_uid(node_objects.get(name, {})) == each.uid
    }


def check_not_rebooting(names: Collection[str], works: UnfinishedByNode) -> ConflictError | None:
    """Return an error for a command that would put these nodes back into service."""
    reboots = [works[name] for name in names if isinstance(works.get(name), UnfinishedReboot)]
    if not reboots:
        return None
    return ConflictError(
        "only its reboot can put a node back into service, so nothing was started",
        code=UnfinishedReboot.code,
        node=", ".join(each.name for each in reboots),
        problems=list(map(describe, reboots)),
        hint=reboots[0].advice,
    )


def find_left_out(
    record: JournalRecord | None,
    node_objects: Mapping[str, NodeObject],
    declared: Mapping[str, NodeSpec],
) -> dict[str, Notice]:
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
    works = select_open(record, node_objects, declared)
    return reasons | {name: explain_skip(works[name]) for name in works if name in declared}


def is_called_off(record: JournalRecord | None, node_objects: Mapping[str, NodeObject]) -> bool:
    """Return whether the operator has uncordoned a node that the last run was to remove."""
    return record is not None and any(
        cordon.has_our_cordon_mark(node_obj) and not cordon.is_cordoned(node_obj)
        for name, intent in record.collect(lambda node: node.removal).items()
        if intent.run == record.run and (node_obj := node_objects.get(name))
    )


def describe_host(addresses: Iterable[str], host_key: str | None, now: float) -> DepartedHost:
    return DepartedHost(tuple(sorted(set(addresses))), _hash_host_key(host_key), now)


def index_advice(works: UnfinishedByNode) -> dict[str, Text]:
    """Return what a check advises instead of ``expand``, for each node that takes part in one."""
    return {
        node: f"see the {work.noun} of {name}"
        for name, work in works.items()
        for node in filter(None, (name, work.successor))
    }


def _is_open(
    removal: UnfinishedRemoval, existing: Collection[str], declared: Collection[str]
) -> bool:
    intent, node_obj = removal.intent, removal.node_obj
    # A replacement without its new node must not turn into a removal.
    if intent.new and intent.new not in declared:
        return False
    if node_obj and _was_added_again(node_obj, intent):
        return False
    if removal.is_dismantled or cordon.is_cordoned_by_us(node_obj or {}):
        return True
    # An uncordon leaves our mark on the Node, so without one nobody has called it off.
    has_begun = intent.new != removal.name and intent.new in existing
    return has_begun and node_obj is not None and not cordon.has_our_cordon_mark(node_obj)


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
