"""Judge the operator's recorded intents, so that nothing undoes or extends a removal by accident.

A request writes its intents before its first change, and replaces all earlier ones that mention
its nodes: see ``JournalWriter.record_request``. The command deletes an intent once it has observed
its goal. Nothing else changes one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from metalk8s_expand.cluster.nodes import cordon, health, manifest, termination
from metalk8s_expand.platform.hints import Command, Hint, Text, build_command
from metalk8s_expand.platform.kubernetes.metadata import get_uid
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.journal.record import (
    CORDON_SET,
    REMOVAL_STARTED,
    JournalRecord,
    RemovalIntent,
)


class IntentState(Enum):
    OPEN = auto()
    DONE = auto()
    ABANDONED = auto()


@dataclass(frozen=True)
class UnfinishedRemoval:
    """A node that the operator wants removed or replaced, as its open intent says."""

    name: str
    intent: RemovalIntent
    node_obj: NodeObject | None
    is_declared: bool
    # Whether a destructive step has started, after which only a deployment restores the node.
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


def build_intent(
    run: str, node_obj: NodeObject | None, arguments: Mapping[str, object], new: str = ""
) -> RemovalIntent:
    """Describe a request, and the state of its Node with which ``judge_intent`` compares."""
    uid = get_uid(node_obj) if node_obj else ""
    outage, cordon_state = _describe_outage(node_obj or {}), _describe_cordon(node_obj or {})
    return RemovalIntent(new, arguments, outage, uid, cordon_state, run)


def observe_removal(
    record: JournalRecord, name: str, node_obj: NodeObject | None, declared: Collection[str]
) -> UnfinishedRemoval:
    is_dismantled = record.unfinished.get(name) == REMOVAL_STARTED
    return UnfinishedRemoval(name, record.removals[name], node_obj, name in declared, is_dismantled)


def select_open(
    read_node: Callable[[str], NodeObject | None], record: JournalRecord, declared: Collection[str]
) -> Removals:
    removals = (
        observe_removal(record, name, read_node(name), declared) for name in record.removals
    )
    return {
        each.name: each for each in removals if judge_intent(each, declared) is IntentState.OPEN
    }


def index_advice(removals: Removals) -> dict[str, Text]:
    """Return what a check advises instead of ``expand``, for each node that takes part in one."""
    return {
        node: f"see the {removal.noun} of {name}"
        for name, removal in removals.items()
        for node in filter(None, (name, removal.intent.new))
    }


def judge_intent(removal: UnfinishedRemoval, declared: Collection[str]) -> IntentState:
    """Return what has become of an intent, by the Node and the declaration as they are now."""
    intent, node_obj = removal.intent, removal.node_obj
    if intent.new and intent.new not in declared:
        return IntentState.ABANDONED
    if node_obj is None:
        # Its key, its host or the cleanup may be left.
        is_left = removal.is_dismantled or removal.is_declared
        return IntentState.OPEN if is_left else IntentState.DONE
    if _was_added_again(node_obj, intent):
        return IntentState.DONE
    if (
        removal.is_dismantled
        or cordon.is_cordoned_by_us(node_obj)
        or not health.is_deployed(node_obj)
    ):
        return IntentState.OPEN
    if intent.new:
        # The old node stays in service while the new one joins, so only an uncordon counts.
        is_kept = _describe_cordon(node_obj) not in (CORDON_SET, intent.cordon)
    else:
        is_kept = not intent.outage or intent.outage != _describe_outage(node_obj)
    return IntentState.ABANDONED if is_kept else IntentState.OPEN


def _was_added_again(node_obj: NodeObject, intent: RemovalIntent) -> bool:
    """Return whether this is a later Node of the same name, such as one from MetalK8s's UI."""
    if manifest.is_self_registered(node_obj):
        return False
    return get_uid(node_obj) != intent.uid if intent.uid else not cordon.is_cordoned(node_obj)


def _describe_outage(node_obj: NodeObject) -> str:
    """Identify what else than our cordon keeps a Node out of service. A later outage differs."""
    if cordoned_by := cordon.describe_external_cordon(node_obj):
        return cordoned_by
    for condition in (node_obj.get("status") or {}).get("conditions") or ():
        if condition.get("type") == "Ready" and condition.get("status") != "True":
            return sanitize(f"not Ready since {condition.get('lastTransitionTime')}")
    return ""


def _describe_cordon(node_obj: NodeObject) -> str:
    if cordon.is_cordoned(node_obj):
        return CORDON_SET
    # ``kubectl uncordon`` leaves our mark behind.
    return "lifted" if cordon.has_our_cordon_mark(node_obj) else ""
