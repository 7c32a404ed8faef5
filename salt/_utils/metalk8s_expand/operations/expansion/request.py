"""What an expansion is asked to do: its nodes, its options, and the commands that repeat them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from metalk8s_expand.cluster.config import arguments as selection
from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.arguments import Selection, find_unknown_arguments, parse_all
from metalk8s_expand.cluster.config.node_entry import NODE_KEYS
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.messages import Command, build_command
from metalk8s_expand.runs.options import (
    DRAIN_TIMEOUT_S,
    RunOptions,
    collect_arguments,
    option,
    parse_losses,
    parse_options,
    parse_timeout,
)

# Parse the arguments that select the nodes for a command and override settings for one call.
#
# A previewed plan is saved with these arguments, so that a later command only needs its digest.


def _validate_max_parallel(_name: str, value: object) -> object:
    settings.with_max_parallel(Settings(), value)
    return value


@dataclass(frozen=True)
class PlanOptions:
    """The options that change the plan. A saved plan stores each under its name."""

    # Overrides the pillar's ``max_parallel`` for this call.
    max_parallel: object = option(None, _validate_max_parallel)
    # Deploy nodes again even if they are already up to date.
    redeploy: bool = False
    accept_loss: str | None = option(None, parse_losses)
    drain_timeout_s: float = option(DRAIN_TIMEOUT_S, parse_timeout)


@dataclass(frozen=True)
class ExpandRequest:
    """The parsed arguments of a command that plans or adds nodes: node selection and options."""

    selection: Selection = field(default_factory=Selection)
    # The settings of the one selected node, such as its address and profile, if they come from the
    # command's arguments instead of the pillar.
    overrides: Mapping[str, Any] = field(default_factory=dict)
    options: PlanOptions = field(default_factory=PlanOptions)
    # Whether the command takes exactly one node, as ``add_node`` does.
    takes_one_node: bool = False

    @classmethod
    def parse(
        cls,
        nodes: object = None,
        profiles: object = None,
        overrides: Mapping[str, Any] | None = None,
        arguments: Mapping[str, object] | None = None,
    ) -> ExpandRequest:
        """Parse and validate the arguments of a command that plans or adds nodes.

        ``nodes`` and ``profiles`` select the nodes. ``overrides`` holds the settings of a node that
        are given as arguments instead of in the pillar. The options are taken from ``arguments``.
        Raises SettingsError if an argument is invalid.
        """
        selected, options = parse_all(
            lambda: selection.parse_selection(nodes, profiles),
            lambda: parse_options(PlanOptions, arguments or {}),
        )
        if options.redeploy and selected == Selection():
            raise SettingsError(
                "redeploy=True deploys up-to-date nodes again, so it needs their names",
                code="invalid-argument",
                hint="name the nodes, or select them with profiles",
            )
        return cls(selected, overrides or {}, options)

    def with_saved_plan(self, saved: Mapping[str, Any] | None) -> ExpandRequest:
        """Return a copy in which omitted arguments are those that a saved plan was made with.

        If the caller selects no nodes, the node names stored in the plan are used. Globs that
        selected those nodes are not evaluated again. If ``saved`` is None, return ``self``.
        """
        if saved is None:
            return self
        options = parse_options(PlanOptions, {**saved, **collect_arguments(self.options)})
        request = self
        if self.selection == Selection():
            request = ExpandRequest.parse(saved["asked"], overrides=saved.get("declaration"))
        return replace(request, options=options)

    def resolve(self, declared: Settings) -> tuple[Settings, tuple[str, ...] | None]:
        """Apply a command's arguments to ``declared``, the settings from the pillar.

        Return the resulting settings and the names of the selected nodes (None for all).
        """
        resolved = add_undeclared_node(declared, self.selection.single, self.overrides)
        resolved = settings.with_max_parallel(resolved, self.options.max_parallel)
        return resolved, self.selection.resolve(resolved)

    def build_preview_command(self, function: str, **arguments: object) -> Command:
        """Return the command with which a function shows the plan of this request."""
        options = collect_arguments(self.options)
        return build_command(
            function, **self.selection.arguments(), **self.overrides, **options, **arguments
        )

    def to_saved(self, declared: Settings, planned: Collection[str]) -> dict[str, Any]:
        """Return the command's arguments in the form in which they are stored with a saved plan.

        ``with_saved_plan`` restores the arguments from the result.
        """
        # A saved name is an exact one, so it must not be that of a skipped node.
        names = self.selection.resolve(declared)
        if names:
            names = tuple(filter(set(planned).__contains__, names)) or self.selection.nodes
        return {"asked": names, "declaration": dict(self.overrides), **asdict(self.options)}


def build_single_node_request(
    node: object, overrides: Mapping[str, Any] | None = None
) -> ExpandRequest:
    """Parse the arguments of a command that works on exactly one node.

    ``overrides`` holds the node's settings that are given as arguments instead of in the pillar.
    Raises SettingsError if ``node`` is a glob or several names.
    """
    return ExpandRequest(selection.select_single_node(node), overrides or {}, takes_one_node=True)


def add_undeclared_node(
    declared: Settings, name: str | None, overrides: Mapping[str, Any]
) -> Settings:
    """Return the pillar's settings plus a node that is described by command-line arguments.

    ``overrides`` are those arguments, such as ``profile``. If there are none, ``declared`` is
    returned unchanged. Raises SettingsError if there are some but ``name`` is None, which means
    that the caller did not select exactly one node.
    """
    if not overrides:
        return declared
    if name is None:
        unknown = find_unknown_arguments(overrides, NODE_KEYS)
        settings.raise_problems(
            settings.INVALID_ARGUMENTS_MESSAGE, unknown, code="invalid-argument"
        )
        hint = "name one node, or leave them out"
        if "profile" in overrides:
            hint += f"; select declared nodes with profiles={overrides['profile']}"
        message = f"these arguments describe one node: {', '.join(overrides)}"
        raise SettingsError(message, code="invalid-argument", hint=hint)
    return settings.with_node(declared, name, overrides)


@dataclass(frozen=True)
class ExpandOptions(RunOptions):
    """The options of ``expand`` and ``add_node``, apart from ``PlanOptions``."""

    # Continue without the hosts that fail the preflight checks.
    skip_failed: bool = False
    # None runs the Pod test on the nodes that the run deploys. True runs it on all selected
    # nodes, and also fails them if it is inconclusive. False turns it off.
    probe: bool | None = None
    # Show every detail of the plan, in a preview or at the prompt.
    verbose: bool = option(False, is_suggested=False)


# The arguments that ``expand`` accepts, but ``add_node`` does not.
_BATCH_ARGUMENTS = ("max_parallel", "skip_failed")


def build_expand_command(
    request: ExpandRequest, options: ExpandOptions, **overrides: object
) -> Command:
    """Return the command that repeats a request. ``overrides`` add or replace options."""
    arguments = collect_arguments(request.options, options, **overrides)
    batch_arguments = {name: arguments.pop(name, None) for name in _BATCH_ARGUMENTS}
    is_batch = any(value is not None for value in batch_arguments.values())

    selection = request.selection
    # Only ``add_node`` accepts a node's settings on the command line.
    if request.overrides or (request.takes_one_node and not is_batch):
        return build_command("add_node", selection.single, **request.overrides, **arguments)
    if selection.single and not is_batch:
        return build_command("expand", selection.single, **arguments)
    return build_command("expand", **selection.arguments(), **batch_arguments, **arguments)
