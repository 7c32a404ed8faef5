"""Hold a command with ``plan=DIGEST`` to the plan that the operator has approved.

A run changes what is left to do, and with it the digest. So it first stores a copy of its plan as
*begun*, which is deleted when the command succeeds. While that copy exists, the digest also stands
for any remainder of the plan.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.platform.errors import ConflictError, raise_if_error
from metalk8s_expand.platform.hints import Hint
from metalk8s_expand.platform.problems import to_problem
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.plans import AnyPlan

log = logging.getLogger(__name__)

Opts = Mapping[str, Any]
# Precedes the kind of a begun plan, so that previews never displace it.
BEGUN = "begun-"


def save(opts: Opts, kind: str, plan: Mapping[str, Any]) -> None:
    """Store a plan in its JSON form. The digest alone detects a change, so this may fail."""
    try:
        cache.save_plan(opts, plan, kind)
    except OSError as error:
        log.warning("the plan was not saved: %s", error.strerror)


def load(opts: Opts, kind: str, digest: str | None) -> Mapping[str, Any] | None:
    """Return the stored plan whose digest starts with ``digest``, if there is one."""
    if digest is None:
        return None
    return cache.load_plan(opts, digest, BEGUN + kind) or cache.load_plan(opts, digest, kind)


def find_change(
    opts: Opts, plan: AnyPlan, digest: str | None, node: str | None = None
) -> ConflictError | None:
    """Return an error if ``digest`` is given, and does not approve the plan.

    ``node`` is the plan's node, if it has only one.
    """
    if digest is None or plan.digest.startswith(digest):
        return None
    begun = cache.load_plan(opts, digest, BEGUN + plan.kind)
    if approved := begun or cache.load_plan(opts, digest, plan.kind):
        changes = plan.differences(approved, has_begun=bool(begun))
    else:
        changes = [to_problem("no plan with that digest is stored, so the differences are unknown")]
    if not changes:
        # It is a remainder, or another release has computed a different digest for the same plan.
        return None
    return ConflictError(
        f"the plan has changed since the digest {digest} was created, so nothing was started; the"
        f" current digest is {plan.digest}",
        code="plan-changed",
        node=node,
        problems=changes,
        hint=Hint("read the new plan: ", plan.preview_command),
    )


def begin(
    opts: Opts,
    plan: AnyPlan,
    digest: str | None,
    node: str | None = None,
    arguments: Mapping[str, Any] = {},
) -> None:
    """Raise the error of ``find_change``, or else record that the approved plan has begun.

    ``arguments`` are what a preview stores together with the plan.
    """
    raise_if_error(find_change(opts, plan, digest, node))
    if digest:
        save(
            opts,
            BEGUN + plan.kind,
            load(opts, plan.kind, digest) or {**plan.as_dict(), **arguments},
        )


def finish(opts: Opts, digest: str | None) -> None:
    """Record that nothing remains of the approved plan."""
    if digest:
        cache.delete_plans(opts, digest, BEGUN + "*")
