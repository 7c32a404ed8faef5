"""Find the removals that have begun and not ended, so that nothing undoes them by accident.

A removal ends when it succeeds, when the operator adds the node again, or when the operator
uncordons a node that is still intact.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import cordon, health, manifest
from metalk8s_expand.platform.hints import RUNNER_PREFIX, Command, Hint, Text, build_command
from metalk8s_expand.platform.kubernetes.metadata import get_uid
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.journal.record import REMOVAL_STARTED, JournalRecord, RemovalIntent

# A command that puts nodes in service. The group has their names, and is empty for all nodes.
_ADDING_COMMAND = re.compile(
    rf"(?:{re.escape(RUNNER_PREFIX)}(?:expand|add_node)|kubectl uncordon)(?: (\S+)|$)"
)


@dataclass(frozen=True)
class UnfinishedRemoval:
    """A node that the operator wants removed or replaced."""

    name: str
    # The name of its replacement, if it has one.
    new: str
    arguments: Mapping[str, object]
    is_declared: bool

    @property
    def noun(self) -> str:
        return "replacement" if self.new else "removal"

    @property
    def command(self) -> Command:
        """The command that finishes it."""
        if self.new:
            new = None if self.new == self.name else self.new
            return build_command("replace_node", self.name, **{"new": new, **self.arguments})
        # This may have begun as a replacement, and only that takes ``probe``.
        return build_command("remove_node", self.name, **{**self.arguments, "probe": None})

    @property
    def problem(self) -> Problem:
        message = Hint(f"its {self.noun} is unfinished; finish it: ", self.command)
        return label_with_node("removal-unfinished", self.name, message)


Removals = Mapping[str, UnfinishedRemoval]


def describe_outage(node_obj: NodeObject) -> str:
    """Identify what else than our cordon keeps a Node out of service. A later outage differs."""
    if cordoned_by := cordon.describe_external_cordon(node_obj):
        return cordoned_by
    for condition in (node_obj.get("status") or {}).get("conditions") or ():
        if condition.get("type") == "Ready" and condition.get("status") != "True":
            return sanitize(f"not Ready since {condition.get('lastTransitionTime')}")
    return ""


def correct_hint(removals: Removals, hint: Text) -> Hint:
    """Replace each command that would undo a removal with the one that finishes it."""
    parts: list[Text] = []
    for part in Hint(hint).split_at_commands():
        if isinstance(part, Command) and (undone := _find_undone(removals, part)):
            parts += [f"first finish the {undone.noun} of {undone.name} with ", undone.command]
        else:
            parts.append(part)
    return Hint(*parts)


def correct_problems(removals: Removals, problems: Iterable[Problem]) -> list[Problem]:
    """Apply ``correct_hint`` to messages from checks, which know nothing about removals."""
    if not removals:
        return list(problems)
    return [
        Problem(each.code, correct_hint(removals, each.message), each.node, each.prefix)
        for each in problems
    ]


def _find_undone(removals: Removals, command: Command) -> UnfinishedRemoval | None:
    for selection in _ADDING_COMMAND.findall(command.text):
        if not selection:
            return next((each for each in removals.values() if each.is_declared), None)
        for name in selection.strip("\"'").split(","):
            if name in removals:
                return removals[name]
    return None


def select_wanted(
    read_node: Callable[[str], NodeObject | None], record: JournalRecord, declared: Collection[str]
) -> Removals:
    """Return the journal's removals, without those of nodes that are back in service."""
    removals = {}
    for name, intent in record.removals.items():
        node_obj = read_node(name)
        if node_obj and _was_added_again(node_obj, intent):
            continue
        is_out_of_service = _is_out_of_service(node_obj, intent) if node_obj else name in declared
        if not is_out_of_service and record.unfinished.get(name) != REMOVAL_STARTED:
            continue
        arguments = dict(intent.arguments)
        if node_obj and not health.find_ready_problems(node_obj):
            # A host that has come back can no longer be removed by force.
            arguments.pop("force", None)
        new = intent.new if intent.new in declared else ""
        removals[name] = UnfinishedRemoval(name, new, arguments, name in declared)
    return removals


def _was_added_again(node_obj: NodeObject, intent: RemovalIntent) -> bool:
    """Return whether this is a later Node of the same name, such as one from MetalK8s's UI."""
    if manifest.is_self_registered(node_obj):
        return False
    return get_uid(node_obj) != intent.uid if intent.uid else not cordon.is_cordoned(node_obj)


def _is_out_of_service(node_obj: NodeObject, intent: RemovalIntent) -> bool:
    if cordon.is_cordoned_by_us(node_obj) or not health.is_deployed(node_obj):
        return True
    return bool(intent.outage) and intent.outage == describe_outage(node_obj)
