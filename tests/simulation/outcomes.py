"""One finished command, and how to read its result."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property

from tests.simulation.cluster import PREFIX, parse_command
from tests.simulation.events import Event
from tests.simulation.faults import Fault, Position
from tests.simulation.workloads import Incident

# The functions that take ``dry_run``, hold the lock and write a report.
RUNS = ("add_node", "expand", "prepare", "reboot_node", "remove_node", "replace_node")
REMOVALS = ("remove_node", "replace_node")
PLACEHOLDER = re.compile(r"=[A-Z]{4,}")


@dataclass(frozen=True)
class Outcome:
    command: str
    # None if the command was killed.
    result: dict | None
    events: list[Event]
    positions: list[Position]
    # None unless the command has met it.
    fault: Fault | None
    # The harm and the hazards since the previous command, except in the blind spot.
    incidents: list[Incident]
    # The indexes of the events in the blind spot of a change of the world. See ``Process``.
    blind_spot: range
    # Its dry run, if there was one.
    preview: Outcome | None

    @property
    def function(self):
        return parse_command(self.command)[0]

    @property
    def keywords(self):
        return parse_command(self.command)[2]

    @property
    def names(self):
        """The nodes that the operator has named."""
        return list_names(self.command)

    @property
    def new_name(self):
        """The new node of a replacement."""
        arguments = parse_command(self.command)[1]
        return self.keywords.get("new", arguments[-1]) if self.function == "replace_node" else None

    @property
    def is_run(self):
        return self.function in (*RUNS, "work") and not self.keywords.get("dry_run")

    @property
    def exit_code(self):
        return None if self.result is None else self.result.get("retcode", 0)

    @property
    def own_events(self):
        return [event for event in self.events if not event.is_by_job]

    @property
    def report(self):
        """The report of the run, or an empty dict if none has started."""
        report = (self.result or {}).get("report") or self.result or {}
        return report if "notes" in report else {}

    @property
    def errors(self):
        result = self.result or {}
        holders = [self.report or result, *self.report.get("nodes", ())]
        return list(filter(None, [result.get("refusal"), *(each.get("error") for each in holders)]))

    @property
    def is_partly_refused(self):
        """Whether this previews a run that starts, but rejects some of its nodes."""
        result = self.result or {}
        nodes = [*result.get("control_plane", ()), *result.get("workers", ())]
        return not self.errors and any(node["refused"] for node in nodes)

    @cached_property
    def advice(self):
        """The suggested commands of this extension, starting with those of the errors."""
        return select_ours(_collect_commands([self.errors, self.result]))

    @property
    def codes(self):
        """The codes of its errors and their problems. Only a plan has those of its blockers."""
        problems = [each for error in self.errors for each in error["problem_details"]]
        plan = self.preview.result if self.preview and self.errors and not self.report else {}
        codes = {each["code"] for each in [*self.errors, *problems]}
        return codes.union(_collect_lists(plan, {"refusal_codes"}))

    @cached_property
    def error_advice(self):
        return select_ours(_collect_commands(self.errors))

    @cached_property
    def remarks(self):
        """The notes and warnings. For ``health`` and ``status``, also the problems."""
        keys = {"note_details", "warning_details", "follow_up"}
        if self.function in ("health", "status"):
            keys.add("problem_details")
        remarks = list(_collect_lists(self.result or {}, keys))
        if self.function == "health":
            remarks += [{**error, "message": error["hint"] or ""} for error in self.errors]
        return remarks

    @cached_property
    def messages(self):
        """Everything that it says with a code."""
        keys = {"note_details", "warning_details", "problem_details"}
        skipped = (
            self.result["skipped"]
            if self.function == "work" and "queue" in (self.result or {})
            else ()
        )
        return [*_collect_lists(self.result or {}, keys), *skipped]

    @property
    def left_out(self):
        """The nodes that it has skipped because of another operation."""
        codes = ("node-removed", "node-leaving", "reboot-unfinished")
        return {each["node"] for each in self.messages if each["code"] in codes}

    def did_blindly(self, kind):
        return any(self.events[index].kind == kind for index in self.blind_spot)


def list_names(line):
    _, arguments, keywords = parse_command(line.split(" && ")[0])
    names = arguments[0] if arguments else keywords.get("nodes")
    return names.split(",") if names else []


def select_ours(commands):
    ours = [command.replace(PREFIX, "") for command in commands if command.startswith(PREFIX)]
    return [command for command in dict.fromkeys(ours) if not PLACEHOLDER.search(command)]


def _collect_lists(value, keys):
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if key in keys:
            yield from item
        elif isinstance(item, (dict, list)):
            yield from _collect_lists(item, keys)


def _collect_commands(value):
    if isinstance(value, dict):
        yield from value.get("commands") or ()
        yield from filter(None, [value.get("next_command")])
        value = value.values()
    for item in value:
        if isinstance(item, (dict, list)):
            yield from _collect_commands(item)
