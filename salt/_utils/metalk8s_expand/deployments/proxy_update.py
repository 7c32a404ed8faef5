"""Update the API proxies that a plan lists, and record the outcome in its run.

A proxy that stays outdated fails the run, unless its node or minion was down anyway. In both cases
its Node keeps the stale label, so that a later plan lists it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial

from metalk8s_expand.cluster import verification
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.deployments.metalk8s import proxy_recovery
from metalk8s_expand.deployments.metalk8s.proxies import RESTART_TIMEOUT_S, Proxies
from metalk8s_expand.deployments.standalone import proxies as standalone_proxies
from metalk8s_expand.platform.clock import retry_on_conflict
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.kubernetes.metadata import get_name
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.output.wait_notice import WaitNotice

# The time that one run may spend on restarts. Each takes about 20 s, so this covers about forty
# nodes regardless of the cluster's size.
RESTART_BUDGET_S = 900.0
# The last restart may start just before the budget runs out.
UPDATE_TIMEOUT_S = RESTART_BUDGET_S + 3 * RESTART_TIMEOUT_S + proxy_recovery.READY_TIMEOUT_S
# Stop restarting proxies after this many failures. Their cause could cut every node off the API.
MAX_FAILURES = 2
# A node that is cut off stays Ready for up to a minute, which is fewer restarts than this.
WATCHED_RESTARTS = 5
# A slow kubelet may replace the bootstrap node's proxy only after the state has returned.
API_TIMEOUT_S = 45.0


def find_pending(cluster: ClusterContext) -> list[str]:
    """Return the nodes whose proxy needs an update now."""
    marked = standalone_proxies.list_marked(cluster)
    reachable = standalone_proxies.select_reachable(cluster, marked)
    return sorted([*reachable, *metalk8s_proxies.inspect(cluster).pending])


def list_proxies(cluster: ClusterContext) -> list[str]:
    """Return the nodes whose proxy is affected when an API server is added or removed."""
    return [
        get_name(node_obj)
        for node_obj in cluster.kube.nodes()
        if health.is_deployed(node_obj) and not termination.is_terminating(node_obj)
    ]


def update_proxies(
    operation: Operation, planned: Collection[str], required: Collection[str] = ()
) -> None:
    """Update those of the ``planned`` nodes' proxies that need it. Errors fail the run.

    The ``required`` nodes were up during planning, so it is a failure if they are down now.
    """
    if not planned:
        return
    run = operation.run
    with operation.require("the update of the API proxies"):
        run.ensure_can_continue("updating the API proxies")
        with run.lock.renewing(UPDATE_TIMEOUT_S):
            _reload_standalone(operation, set(planned), set(required))
            _restart_metalk8s(operation, set(planned), set(required))


def _reload_standalone(operation: Operation, planned: set[str], required: set[str]) -> None:
    cluster = operation.run.cluster
    nodes = [obj for obj in standalone_proxies.list_marked(cluster) if get_name(obj) in planned]
    if not nodes:
        return
    operation.run.progress("", "proxies", "updating the API proxies")
    names = {get_name(node_obj) for node_obj in nodes}
    down = names.difference(standalone_proxies.select_reachable(cluster, nodes))
    result = standalone_proxies.update(cluster, nodes, down)
    returns = {name: value for name, value in result.job_returns.items() if name not in down}
    _record(operation, result.updated, set(result.stale), down - required, returns)


def _restart_metalk8s(operation: Operation, planned: set[str], required: set[str]) -> None:
    cluster = operation.run.cluster
    proxies = metalk8s_proxies.inspect(cluster, operation.errors)
    planned = planned.intersection(proxies.nodes)
    pending = [name for name in proxies.pending if name in planned]
    unread = planned.difference(proxies.servers_by_node, pending)
    if not proxies.outdated and not proxies.is_salt_down:
        # The API servers have not changed, so there is no reason to doubt the other proxies.
        unread &= proxies.marked | required
    stale = unread.union(pending)
    # Label them first, because a restart may cut this process off from the API.
    standalone_proxies.mark_stale(cluster.kube, stale - proxies.marked)

    restarts = _Restarts(operation, proxies)
    for name in proxies.broken if pending else ():
        hint = metalk8s_proxies.advise_on_repair(proxies.nodes[name])
        message = (
            "it is not Ready since the restart of its API proxy, so no other proxy is restarted;"
            f" {hint}; if the node is down for another reason, run this on the bootstrap node, then"
            f" the same command again: kubectl annotate node {name}"
            f" {metalk8s_proxies.RESTART_ANNOTATION}-"
        )
        operation.problems.append(label_with_node("proxy-restart-unrecovered", name, message))
    if not proxies.broken:
        with operation.require("the restart of the API proxies"):
            restarts.restart([name for name in pending if name in proxies.servers_by_node])
            restarts.verify()
    excused = set() if proxies.is_salt_down else unread - required
    stale.difference_update(restarts.updated)
    _record(operation, restarts.updated, stale, excused, restarts.returns)


class _Restarts:
    """Restarts MetalK8s's proxies one at a time, and keeps the results if that is interrupted."""

    def __init__(self, operation: Operation, proxies: Proxies) -> None:
        self._operation = operation
        self._run = operation.run
        self._proxies = proxies
        # For each restarted node, the Pods that were not Ready before.
        self._restarted: dict[str, Collection[str]] = {}
        self.returns: dict[str, object] = {}
        self.updated: list[str] = []

    def restart(self, names: Sequence[str]) -> None:
        """Restart these proxies until the time is up, too many fail, or a node goes down."""
        run = self._run
        deadline = run.clock.monotonic() + RESTART_BUDGET_S
        failures = 0
        for name in names:
            node_obj = self._proxies.nodes[name]
            if failures and metalk8s_proxies.is_bootstrap(node_obj):
                continue
            if failures == MAX_FAILURES or run.clock.monotonic() >= deadline:
                return
            unready = retry_on_conflict(
                partial(self._prepare, name), API_TIMEOUT_S, lambda: 1.0, run.clock
            )
            if unready is None:
                return
            run.progress("", "proxies", f"restarting the API proxy of {name}")
            self.returns[name] = metalk8s_proxies.restart(run.cluster, node_obj, run.clock)
            if metalk8s_proxies.was_rejected(self.returns[name]):
                continue
            self._restarted[name] = unready
            if not standalone_proxies.has_succeeded(self.returns[name]):
                failures += 1

    def verify(self) -> None:
        """Wait for the restarted nodes. Those that recover with the right servers are updated."""
        if not self._restarted:
            return
        run = self._run
        kube = run.cluster.kube
        names = format_first_names(list(self._restarted))
        run.progress("", "proxies", f"waiting for the system Pods on {names} to be Ready")
        notice = WaitNotice(run.progress, run.clock, "", "proxies")
        unrecovered = proxy_recovery.wait_for_nodes(
            kube, self._restarted, run.stoppable_clock, notice.update
        )
        self._operation.problems += unrecovered.values()
        recovered = [name for name in self._restarted if name not in unrecovered]
        servers_by_node = metalk8s_proxies.read_servers(run.cluster.minions(), recovered)
        still_outdated = []
        for name in recovered:
            if not standalone_proxies.has_succeeded(self.returns[name]):
                continue
            metalk8s_proxies.unmark_restarting(kube, name)
            if self._proxies.is_current(servers_by_node.get(name, frozenset())):
                self.updated.append(name)
            elif servers_by_node.get(name):
                still_outdated.append(name)
        if still_outdated:
            message = (
                f"MetalK8s wrote the wrong API servers to the API proxy on"
                f" {format_first_names(still_outdated)}; it reads their addresses from the Salt"
                " mine, which is probably outdated; refresh it first: salt '*' mine.update"
            )
            self._operation.problems.append(Problem("api-proxies-outdated", message))
        standalone_proxies.unmark_stale(kube, self.updated)

    def _prepare(self, name: str) -> Collection[str] | None:
        """Annotate a Node and return its unready Pods. Return None if a restarted node is down."""
        kube = self._run.cluster.kube
        recent = map(kube.node, list(self._restarted)[-WATCHED_RESTARTS:])
        if any(health.find_ready_problems(node_obj) for node_obj in recent if node_obj):
            return None
        self._run.ensure_can_continue(f"restarting the API proxy of {name}")
        node_obj = self._proxies.nodes[name]
        if metalk8s_proxies.is_restarting(node_obj):
            # An earlier restart may be the reason why any other Pod is not Ready.
            return metalk8s_proxies.get_unready_before_restart(node_obj)
        unready = verification.find_unready_essential_pods(kube, node_obj)
        metalk8s_proxies.mark_restarting(kube, name, unready)
        return unready


def _record(
    operation: Operation,
    updated: Sequence[str],
    stale: set[str],
    excused: set[str],
    returns: Mapping[str, object],
) -> None:
    """Report an update. The ``stale`` proxies fail the run, except for the ``excused`` ones."""
    if updated:
        names = format_first_names(updated)
        message = f"updated the list of API servers in the API proxy on {names}"
        operation.notes.append(Problem("api-proxies-updated", message))
    if skipped := sorted(stale & excused):
        message = standalone_proxies.describe_stale(skipped)
        operation.notes.append(Problem("api-proxies-skipped", message))
    if remaining := sorted(stale - excused):
        message = f"the update of the API proxy on {format_first_names(remaining)} is not complete"
        if failures := list(orchestration_result.find_minion_failures(returns)):
            message += f": it failed {'; '.join(orchestration_result.truncate_failures(failures))}"
        message += "; run the same command again while these nodes and their minions are up"
        operation.problems.append(Problem("api-proxies-outdated", message))
