"""Hold a command with ``plan=DIGEST`` to the plan that the operator has approved.

A run changes what is left to do, and with it the digest. So just before its first change, it stores
a copy of its plan as *begun*. The digest then also stands for any remainder of the plan, as long as
the nodes' declarations and the options stay the same. The copy is deleted when another request
covers one of its nodes, or when the command succeeds. From then on the digest is *spent*. If the
same plan comes up again, as that of a redeployment does, its preview has another digest.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, TypeVar, cast

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.messages import Command, Hint, Notice, to_notice
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.options import MIN_DIGEST_LENGTH
from metalk8s_expand.runs.plans import BasePlan, compute_digest, hash_request, upgrade_plan

log = logging.getLogger(__name__)

Opts = Mapping[str, Any]
Saved = TypeVar("Saved", bound=Mapping[str, Any])
# Precedes the kind of a begun plan, so that previews never displace it.
BEGUN = "begun-"
SPENT: cache.RecordKind = "spent-digests"


def offer(opts: Opts, kind: str, plan: Saved) -> Saved:
    """Store the JSON form of a preview, and return it with the digest that approves it."""
    offered = cast("Saved", {**plan, "digest": _skip_spent(opts, plan["digest"])})
    _save(opts, kind, offered)
    return offered


def _skip_spent(opts: Opts, digest: str) -> str:
    while _find_use(opts, digest):
        digest = compute_digest({"after": digest})
    return digest


def _find_use(opts: Opts, digest: str) -> Mapping[str, Any] | None:
    return cache.load_record(opts, SPENT, digest[:MIN_DIGEST_LENGTH])


def _save(opts: Opts, kind: str, plan: Mapping[str, Any]) -> None:
    """The digest alone detects a change, so this may fail."""
    try:
        cache.save_plan(opts, plan, kind)
    except OSError as error:
        log.warning("the plan was not saved: %s", error.strerror)


def load(opts: Opts, kind: str, digest: str | None) -> Mapping[str, Any] | None:
    """Return the stored plan whose digest starts with ``digest``, if there is one."""
    if digest is None:
        return None
    saved = cache.load_plan(opts, digest, BEGUN + kind) or cache.load_plan(opts, digest, kind)
    return upgrade_plan(saved) if saved else None


def find_change(
    opts: Opts,
    settings: Settings,
    plan: BasePlan,
    digest: str | None,
    preview_command: Command,
    node: str | None = None,
) -> ConflictError | None:
    """Return an error if ``digest`` is given, and does not approve the plan."""
    if digest is None or (current := _skip_spent(opts, plan.digest)).startswith(digest):
        return None
    if use := _find_use(opts, digest):
        changes = [Notice("plan-applied", f"the run {use.get('run')} has already applied it")]
    elif approved := load(opts, plan.kind, digest):
        changes = plan.differences(approved, has_begun=_continues(approved, settings, plan))
    else:
        changes = [to_notice("no plan with that digest is stored, so the differences are unknown")]
    if not changes:
        # It is a remainder, or another release has computed a different digest for the same plan.
        return None
    return ConflictError(
        f"the plan has changed since the digest {digest} was created, so nothing was started; the"
        f" current digest is {current}",
        code="plan-changed",
        node=node,
        problems=changes,
        hint=Hint("read the new plan: ", preview_command),
    )


def _continues(begun: Mapping[str, Any], settings: Settings, plan: BasePlan) -> bool:
    """The command that we suggest for one node of a begun plan names only that node."""
    names = begun.get("names", ())
    is_same = begun.get("request") == hash_request(settings, names, plan.terms)
    return is_same and set(plan.names) <= set(names)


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
    is_resumed = _continues(approved, settings, plan)
    cache.delete_plans(
        opts,
        BEGUN,
        lambda other: (
            not names.isdisjoint(other.get("names", ()))
            and not (is_resumed and upgrade_plan(other) == approved)
        ),
    )
    run.journal.cover_nodes(names, redeployments)
    if is_resumed:
        kind = BEGUN + plan.kind
        _save(opts, kind, {**approved, "kind": kind, "running": sorted(names)})
    elif digest:
        # Another release may have computed the digest that the operator passes.
        begun = {**plan.serialize_begun(), **arguments}
        begun["digest"] = approved.get("digest") or _skip_spent(opts, plan.digest)
        request = hash_request(settings, names, plan.terms)
        _save(opts, BEGUN + plan.kind, {**begun, "names": sorted(names), "request": request})


def finish(opts: Opts, digest: str | None, report: Mapping[str, Any]) -> None:
    """Record a success. The digest is spent for the nodes of the run, or else for all of them."""
    if not digest:
        return
    begun = cache.load_plan(opts, digest, f"{BEGUN}*") or {}
    finished = {*begun.get("finished", ()), *begun.get("running", ())}
    if finished and finished < set(begun["names"]):
        _save(opts, begun["kind"], {**begun, "finished": sorted(finished)})
        return
    cache.delete_plans(opts, BEGUN, lambda plan: plan.get("digest", "").startswith(digest))
    try:
        if not report["unchanged"]:
            cache.save_record(opts, SPENT, digest[:MIN_DIGEST_LENGTH], {"run": report["id"]})
    except OSError as error:
        log.warning("the use of the digest was not recorded: %s", error.strerror)
