"""What the plans of expansions and removals share: digests and rejections."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from metalk8s_expand.errors import ConflictError, ExpandError

EXPANSION_PLAN_COMMAND = "salt-run metalk8s_expand.plan, with the same nodes"
# How many characters of a digest the terminal shows.
SHORT_DIGEST_LENGTH = 12


class AnyPlan(Protocol):
    """The plan of an expansion or of a removal. ``shown_by`` is the command that shows it."""

    @property
    def digest(self) -> str: ...

    @property
    def shown_by(self) -> str: ...

    def differences(self, before: Mapping[str, Any]) -> list[str]: ...


def compute_digest(content: Mapping[str, Any]) -> str:
    """Return the SHA-256 of a plan's content, independent of the order of its keys."""
    return hashlib.sha256(
        json.dumps(content, sort_keys=True, separators=(",", ":")).encode()
    ).hexdigest()


def build_rejection(
    plan_command: str, error: type[ExpandError], node: str, problems: Sequence[str]
) -> ExpandError:
    """Return the error of a plan that refuses everything, for these reasons."""
    return error(
        "the plan is refused, so nothing was started",
        node=node,
        problems=problems,
        hint=f"fix these problems and run the same command again; see the plan: {plan_command}",
    )


def find_plan_change(
    plan: AnyPlan, digest: str | None, before: Mapping[str, Any] | None, node: str | None = None
) -> ConflictError | None:
    """Return the error with the differences if the plan is not the requested one.

    ``before`` is the plan with that digest, as ``as_dict`` returned it, or None if it is unknown.
    It decides: another release computes another digest of the same plan. Without a digest every
    plan passes. ``node`` is the only node of the plan, if it has one.
    """
    if digest is None or plan.digest.startswith(digest):
        return None
    unknown = ["no plan with that digest is stored, so the differences are unknown"]
    changes = unknown if before is None else plan.differences(before)
    if not changes:
        return None
    return ConflictError(
        f"the plan has changed since the digest {digest} was created, so nothing was started; the"
        f" current digest is {plan.digest}",
        node=node,
        problems=changes,
        hint=f"read the new plan: {plan.shown_by}",
    )
