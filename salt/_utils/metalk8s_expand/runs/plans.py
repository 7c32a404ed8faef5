"""Code shared by the plans for adding and removing nodes: hashing, comparing and rejecting them.

A plan lists the steps that a command would perform on each node. Its digest is a hash of its
content. An operator who has reviewed a plan can pass the digest to the command, which then refuses
to execute any other plan: see ``approvals``.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, fields
from typing import Any, ClassVar, Protocol

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.hints import Hint, Text
from metalk8s_expand.platform.problems import Problem

# How many characters of a digest the terminal shows.
SHORT_DIGEST_LENGTH = 12
# Kinds of work in the ``pending_work`` of both plans.
UPDATE_PROXIES = "update-api-proxy"
RESTART_PROXIES = "restart-api-proxy"


class AnyPlan(Protocol):
    """What the plans of an expansion and of a removal have in common."""

    # Names the stored plans, so that a command never loads another command's.
    kind: ClassVar[str]

    @property
    def digest(self) -> str:
        """A hash of the plan's content, with which an operator can approve exactly this plan."""

    @property
    def names(self) -> Collection[str]:
        """The nodes that the request covers, whether or not the plan changes them."""

    @property
    def terms(self) -> object:
        """The options that decide how disruptive the plan is, in a form that JSON can hold."""

    @property
    def preview_command(self) -> Text:
        """The command that prints the plan."""

    def differences(self, before: Mapping[str, Any], /, has_begun: bool) -> list[Problem]:
        """Describe how this plan differs from an earlier one, given in its JSON form.

        If the earlier one ``has_begun``, only what it did not have counts.
        """

    def as_dict(self) -> Mapping[str, Any]: ...


def compute_digest(content: Mapping[str, Any]) -> str:
    """Return the SHA-256 of a plan's content, independent of the order of its keys."""
    canonical_json = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(canonical_json.encode()).hexdigest()


def hash_request(settings: Settings, names: Collection[str], terms: object) -> str:
    """Return a hash of ``terms``, and of all that is declared about these nodes."""
    keys = [each.name for each in fields(NodeSpec) if each.compare]
    declarations: dict[str, object] = dict.fromkeys(names)
    for name in settings.nodes.keys() & names:
        node = asdict(settings.nodes[name])
        declarations[name] = [*map(node.get, keys), sorted(settings.get_skipped_checks(name))]
    return compute_digest({"nodes": declarations, "terms": terms})[:SHORT_DIGEST_LENGTH]


def build_rejection(
    plan_command: Text,
    error_class: type[ExpandError],
    node: str,
    problems: Sequence[Problem],
    hint: Hint | None = None,
) -> ExpandError:
    """Build the error for a command that cannot add or remove any node because of ``problems``.

    ``plan_command`` is the command line that prints the plan. The default hint suggests it.
    """
    return error_class(
        "the plan is refused, so nothing was started",
        code="plan-rejected",
        node=node,
        problems=problems,
        hint=hint or build_rejection_hint(plan_command),
    )


def build_rejection_hint(plan_command: Text | None) -> Hint:
    """Pass None if the operator is looking at the plan."""
    hint = "fix these problems and run the same command again"
    return Hint(hint, "; see the plan: ", plan_command) if plan_command else Hint(hint)
