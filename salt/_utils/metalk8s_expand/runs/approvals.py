"""Hold a command with ``plan=DIGEST`` to the plan that the operator has approved.

A run changes what is left to do, and with it the digest. So just before its first change, it stores
a copy of its plan as *begun*. The digest then also stands for any remainder of the plan, as long as
the nodes' declarations and the options stay the same. The copy is deleted when the command
succeeds, or when another request covers one of its nodes.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.messages import Command, Hint, to_problem
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.plans import BasePlan, hash_request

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
    opts: Opts,
    settings: Settings,
    plan: BasePlan,
    digest: str | None,
    preview_command: Command,
    node: str | None = None,
) -> ConflictError | None:
    """Return an error if ``digest`` is given, and does not approve the plan.

    ``node`` is the plan's node, if it has only one.
    """
    if digest is None or plan.digest.startswith(digest):
        return None
    if approved := load(opts, plan.kind, digest):
        request = hash_request(settings, plan.names, plan.terms)
        changes = plan.differences(approved, has_begun=approved.get("request") == request)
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
        hint=Hint("read the new plan: ", preview_command),
    )


def begin(
    run: RunContext,
    settings: Settings,
    plan: BasePlan,
    digest: str | None,
    arguments: Mapping[str, Any] = {},
    redeployments: Mapping[str, str] = {},
) -> None:
    """Record that a checked plan is about to run, and end what other requests began on its nodes.

    ``arguments`` are stored together with the plan. For ``redeployments``, see ``Plan``.
    """
    opts = run.cluster.opts
    names = set(plan.names)
    approved = load(opts, plan.kind, digest) or {}
    request = hash_request(settings, names, plan.terms)
    is_resumed = approved.get("request") == request
    cache.delete_plans(
        opts,
        BEGUN,
        lambda other: (
            not names.isdisjoint(other.get("names", ())) and not (is_resumed and other == approved)
        ),
    )
    run.journal.cover_nodes(names, redeployments)
    if digest and not is_resumed:
        # Another release may have computed the digest that the operator passes.
        begun = {**plan.serialize_begun(), **arguments}
        begun["digest"] = approved.get("digest") or plan.digest
        save(opts, BEGUN + plan.kind, {**begun, "names": sorted(names), "request": request})


def finish(opts: Opts, digest: str | None) -> None:
    """Record that nothing remains of the approved plan."""
    if digest:
        cache.delete_plans(opts, BEGUN, lambda plan: plan.get("digest", "").startswith(digest))
