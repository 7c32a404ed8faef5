"""Turn the errors of a replacement's two halves into the one that refuses it."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.hosts.duplicates import RETURNED_CODE
from metalk8s_expand.cluster.hosts.verdict import Identity, Sign
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview
from metalk8s_expand.operations.expansion.planning.refusals import check_consent
from metalk8s_expand.operations.removal.planning.blockers import describe_other_master
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.replacement.plan import ReplacementPlan
from metalk8s_expand.operations.replacement.rules import Observation, Order
from metalk8s_expand.platform.errors import (
    ConflictError,
    ExpandError,
    InvalidField,
    PreflightError,
    QuorumError,
)
from metalk8s_expand.platform.messages import Hint, Notice, build_command, chain_commands, to_notice
from metalk8s_expand.runs.plans import REJECTION_HINT

# The errors of an expansion whose hints only apply to ``expand``.
CODES_WITH_EXPAND_HINTS = ("plan-rejected", "hosts-unreachable", PreflightError.code)


def choose_rejection(plan: ReplacementPlan) -> ExpandError | None:
    """If both halves have problems, the addition's set the exit code."""
    request, addition, member = plan.request, plan.addition, plan.observed.member
    if plan.removal.is_impossible:
        return plan.removal.rejection
    removal_error = _check_old_minion(plan.removal) or plan.removal.rejection
    if plan.order is Order.ADD_FIRST and member and not member.healthy:
        return removal_error or _explain_broken_member(plan)
    if not removal_error:
        consent_error = check_consent(addition.plan, request.options, request.build_command)
        return consent_error or addition.error
    if addition.error:
        return _reword(addition.error, *addition.error.problems, *removal_error.problems)
    return removal_error


def reject_addition(
    observed: Observation, order: Order, addition: ExpansionPreview
) -> ExpandError | None:
    """Return why the new node cannot be added."""
    new, error, report = observed.new, addition.error, observed.new_host.report
    is_refused = any(
        each.blocker and each.blocker.code != RETURNED_CODE for each in addition.plan.rejected
    )
    if error and is_refused and observed.has_moved and order is Order.ADD_ONLY:
        # The expansion's own message would suggest this very replacement.
        message = Hint(
            f"the host at {new.address} already is {observed.name}, but the cluster has that node"
            f" at {', '.join(observed.old_addresses)}; reinstall the host if it is a copy, or else"
            " see what the node needs: ",
            build_command("plan", observed.name),
        )
        return _reword(error, to_notice(message))
    if report and observed.identify(observed.new_host, new.name) is Identity.OTHER_CLUSTER:
        headline = "the new node's host would not be blank, so nothing was changed"
        error = error or PreflightError(headline, node=new.name)
        leftovers = (
            f"the host at {new.address} {describe_other_master(report)}; correct the address, or"
            " reinstall the host if nobody uses it"
        )
        return _reword(error, *error.problems, Notice("leftovers-files", leftovers, new.name))
    return error and _reword(error, *error.problems)


def _check_old_minion(removal: RemovalPlan) -> ConflictError | None:
    """Return an error if the old node is unreachable, and only its minion shows it alive."""
    old = removal.nodes[0].inventory
    if Sign.MINION not in old.verdict.signs or old.presence.is_deployed:
        return None
    return ConflictError(
        "the old node is alive, but its host cannot be reached, so nothing was changed",
        code="node-is-alive",
        node=old.name,
        problems=[Notice("node-is-alive", "its minion responds, and no Node has its address")],
        hint=(
            "declare the old host under this name, and wipe it with remove_node first; or"
            " switch the node's host off, and then use force=True"
        ),
    )


def _explain_broken_member(plan: ReplacementPlan) -> ExpandError | None:
    """Suggest a separate removal, but only if nothing else keeps the new node from joining."""
    request, addition = plan.request, plan.addition
    findings = tuple(each for each in addition.hosts.findings if each.check != CheckName.ETCD_PEERS)
    if other := addition.plan.rejection or replace(addition.hosts, findings=findings).error():
        return _reword(other, *other.problems)
    if not isinstance(addition.error, (QuorumError, PreflightError)):
        return addition.error
    return QuorumError(
        "its etcd member is down, so the new node cannot join first, and nothing was changed",
        code="cluster-unhealthy",
        node=request.old,
        problems=addition.error.problems,
        hint=Hint(
            "repair the member, or remove the old node first: ",
            chain_commands(request.options.build_command(request.old), request.build_command()),
        ),
    )


def _reword(error: ExpandError, *problems: Notice | InvalidField) -> ExpandError:
    """Return an error of the expansion with these problems, and a hint that fits a replacement."""
    return type(error)(
        error.headline,
        code=error.code,
        node=error.node,
        problems=problems,
        hint=REJECTION_HINT if error.code in CODES_WITH_EXPAND_HINTS else error.hint,
        log=error.log,
        retry=error.retry,
        cause=error.cause,
    )
