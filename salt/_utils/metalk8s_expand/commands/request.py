"""Parse which nodes a command applies to."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from metalk8s_expand.commands.arguments import parse_all, validate_flags
from metalk8s_expand.config import selection, settings
from metalk8s_expand.config.selection import Selection
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import SettingsError


@dataclass(frozen=True)
class ExpandRequest:
    """The nodes and settings that a caller requests for a plan or an expansion.

    ``overrides`` declare the one named node if the pillar does not declare it.
    ``max_parallel`` applies to this run only. ``redeploy`` deploys also nodes that are as declared.
    ``saved`` is the saved plan that the caller names, if any.
    """

    selection: Selection = field(default_factory=Selection)
    overrides: Mapping[str, Any] = field(default_factory=dict)
    max_parallel: Any = None
    redeploy: bool = False
    saved: Mapping[str, Any] | None = field(default=None, compare=False)

    @classmethod
    def parse(
        cls,
        nodes: object = None,
        profiles: object = None,
        overrides: Mapping[str, Any] | None = None,
        max_parallel: object = None,
    ) -> ExpandRequest:
        """Return the request that a runner's arguments describe. Raises SettingsError."""
        selected, _ = parse_all(
            lambda: selection.parse_selection(nodes, profiles),
            lambda: settings.with_max_parallel(Settings(), max_parallel),
        )
        return cls(selected, overrides or {}, max_parallel)

    def with_redeploy(self, redeploy: object) -> ExpandRequest:
        """Return this request with the flag ``redeploy``.

        Raises SettingsError if it is no flag, or set without a selection of nodes.
        """
        validate_flags(redeploy=redeploy)
        if redeploy and self.selection == Selection():
            raise SettingsError(
                "redeploy=True deploys nodes again that are as declared, and needs their names",
                hint="name the nodes, or select them with profiles",
            )
        return replace(self, redeploy=bool(redeploy))

    def with_saved_plan(self, saved: Mapping[str, Any] | None) -> ExpandRequest:
        """Return this request, completed from a saved plan where a value is missing.

        The nodes are those of the saved plan, not those that a glob matches now.
        """
        if saved is None:
            return self
        max_parallel = saved.get("max_parallel") if self.max_parallel is None else self.max_parallel
        redeploy = self.redeploy or bool(saved.get("redeploy"))
        if self.selection != Selection():
            return replace(self, max_parallel=max_parallel, redeploy=redeploy, saved=saved)
        request = ExpandRequest.parse(
            saved["asked"], overrides=saved.get("declaration"), max_parallel=max_parallel
        )
        return replace(request, redeploy=redeploy, saved=saved)

    def resolve(self, declared: Settings) -> tuple[Settings, tuple[str, ...] | None]:
        """Return the settings for this request and the node names; None means all of them."""
        resolved = settings.with_max_parallel(
            add_undeclared_node(declared, self.selection.single, self.overrides), self.max_parallel
        )
        return resolved, self.selection.resolved(resolved)

    def to_saved(self, names: tuple[str, ...] | None) -> dict[str, Any]:
        """Return the data that a saved plan keeps of this request, for ``with_saved_plan``."""
        return {
            "asked": names,
            "max_parallel": self.max_parallel,
            "declaration": dict(self.overrides),
            "redeploy": self.redeploy,
        }


def build_single_node_request(
    node: object, overrides: Mapping[str, Any] | None = None
) -> ExpandRequest:
    """Return the request for one named node. Raise SettingsError for no name, a glob or a list."""
    return ExpandRequest(selection.select_single_node(node), overrides or {})


def parse_node_name(node: object) -> str:
    """Return the name of one node, as ``one`` reads it."""
    return str(build_single_node_request(node).selection.single)


def add_undeclared_node(
    declared: Settings, name: str | None, overrides: Mapping[str, Any]
) -> Settings:
    """Return the settings with the node that the arguments, not the pillar, declare, if any."""
    if not overrides:
        return declared
    if name is None:
        hint = "name one node, or leave them out"
        if "profile" in overrides:
            hint += f"; select declared nodes with profiles={overrides['profile']}"
        raise SettingsError("these arguments describe one node: " + ", ".join(overrides), hint=hint)
    return settings.with_node(declared, name, overrides)
