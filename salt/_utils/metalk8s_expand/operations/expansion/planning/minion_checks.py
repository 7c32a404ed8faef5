"""Check that the minions which an expansion depends on are responding."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.preflight.cluster_checks import (
    MAX_MINIONS_PER_HINT,
    format_minion_hints,
)
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.hints import Command, Hint, Text, build_command, join_hints
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.problems import Problem, label_with_node, to_problem
from metalk8s_expand.platform.salt.blackout import BLACKOUT_CODE, advise_on_blackout
from metalk8s_expand.platform.salt.minions import Silence, find_unreachable_minions


def check_ca_minion(
    cluster: ClusterContext, settings: Settings, plan: Plan
) -> UnreachableError | None:
    """Return an error if the plan deploys nodes, but the CA minion is unreachable."""
    ca_minion = settings.ca_minion
    if not ca_minion or not plan.deploying:
        return None
    reasons = find_unreachable_minions(cluster.minions(), [ca_minion])
    if not reasons:
        return None
    hint: Text = join_hints(format_minion_hints(settings.nodes, [ca_minion]))
    if reasons[ca_minion] is Silence.BLACKOUT:
        hint = advise_on_blackout([ca_minion])
    return UnreachableError(
        "cannot reach the CA minion, which signs the certificates of new nodes, so nothing was"
        " started",
        code="ca-minion-unreachable",
        problems=[to_problem(Hint(f"minion {ca_minion}: ", reason)) for reason in reasons.values()],
        hint=hint,
    )


def describe_unresponsive_minions(
    cluster: ClusterContext, snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> list[Problem]:
    """Warn about the minions that delay a deployment's jobs for all minions, or reject them."""
    if not plan.deploying:
        return []
    minions = cluster.minions()
    planned_names = {node_plan.name for node_plan in plan.nodes}
    try:
        other_minions = sorted(minions.accepted() - planned_names - {snapshot.removed})
        reasons = find_unreachable_minions(minions, other_minions)
    except ExpandError as error:
        return [to_problem(f"cannot check whether all minions respond: {error.message}")]
    unresponsive = [name for name in reasons if reasons[name] is not Silence.BLACKOUT]
    targets_all = any(node_plan.traits.waits_for_all_minions for node_plan in plan.nodes)
    blacked_out = [name for name in reasons if reasons[name] is Silence.BLACKOUT]
    blacked_out += [
        node_plan.name
        for node_plan in plan.nodes
        if any(problem.code == BLACKOUT_CODE for problem in node_plan.problems)
    ]
    notice = "its minion is in blackout mode, so deployments cannot update its entry in the mine"
    warnings = [label_with_node(BLACKOUT_CODE, name, notice) for name in blacked_out if targets_all]
    if not unresponsive:
        return warnings

    impact = "which does not stop the run"
    if targets_all:
        # Salt first waits for a response, and then for a sign that the job is still running.
        delay_s = sum(int(cluster.opts.get(key) or 0) for key in ("timeout", "gather_job_timeout"))
        impact += f", but the deployment of each node waits {delay_s} s or more for them"
    prepared = prepared_hosts.read(cluster, snapshot.nodes, unresponsive)
    # The usual advice, to run expand, would add a prepared host, or cancel a removal.
    others = [name for name in unresponsive if name not in {*prepared, *plan.removals}]
    advice = _list_hints(settings, others, snapshot.nodes) if others else []
    if prepared:
        hosts = ",".join(list(prepared)[:MAX_MINIONS_PER_HINT])
        start = "start the prepared hosts and their minions, or give up those that are off: "
        advice.append(Hint(start, build_command("remove_node", hosts, force=True)))
    names = format_first_names(unresponsive)
    message = join_hints([f"these minions do not respond, {impact}: {names}", *advice])
    return [*warnings, to_problem(message)]


def _list_hints(
    settings: Settings, unresponsive: Sequence[str], observed: Mapping[str, NodeObject]
) -> list[Text | Problem]:
    """Return hints for the operator on how to reconnect or remove each unresponsive minion."""
    terminating = {name for name in unresponsive if termination.is_terminating(observed.get(name))}
    active = [name for name in unresponsive if name not in terminating]
    hints: list[Text | Problem] = list(format_minion_hints(settings.nodes, active))
    for name in unresponsive[:MAX_MINIONS_PER_HINT]:
        if name in terminating:
            hints.append(termination.explain(observed[name], settings.nodes.get(name)))
    hints.append(Hint("delete the key of a host that is gone: ", Command("salt-key --delete NAME")))
    return hints
