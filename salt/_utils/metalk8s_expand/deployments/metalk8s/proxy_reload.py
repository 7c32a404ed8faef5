"""Update MetalK8s's API proxies: reload them, and restart those that cannot be reloaded."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.heartbeats import HeartbeatWatch, watch_kubelet
from metalk8s_expand.deployments.cluster_wide import stale_proxies
from metalk8s_expand.deployments.cluster_wide.stale_proxies import Rollout, rank_node
from metalk8s_expand.deployments.interface.deployment import ProxyScope
from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.deployments.metalk8s.proxies import Proxies
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeadlineError, InvalidField
from metalk8s_expand.platform.kubernetes.client import Kube, TimeLimit, retry_on_conflict
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    build_command,
    join_hints,
    label_with_node,
    to_notice,
)
from metalk8s_expand.platform.remote import nginx_proxy
from metalk8s_expand.platform.sanitize import quote_error
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems

RELOAD_FUNCTION = "metalk8s_expand_host.reload_nginx_proxy"
SYNC_FUNCTION = "saltutil.sync_all"
# A reload takes a second or two. This leaves time to restore the previous configuration.
RELOAD_TIMEOUT_S = 90.0

# Stop restarting proxies after this many failures. Their cause could cut every node off the API.
MAX_FAILED_RESTARTS = 2
# A node that is cut off stays Ready for up to a minute, which is fewer restarts than this.
WATCHED_RESTARTS = 5
# A slow kubelet may replace the bootstrap node's proxy only after the state has returned.
API_TIMEOUT_S = 45.0

# How long a Pod's status can be outdated once the proxy is back. A leader may still give up 2 s
# later, and the kubelet retries a failed status update every 10 s.
STATUS_DELAY_S = 15.0
# This allows for the kubelet's longest restart back-off, and for a startup probe.
READY_TIMEOUT_S = 360.0
POLL_INTERVAL_S = 2.0


def update_planned(operation: Operation, scope: ProxyScope) -> None:
    """Update those of the planned proxies that need it, and record the outcome."""
    cluster = operation.run.cluster
    proxies = metalk8s_proxies.inspect(
        cluster,
        scope.failed,
        only=scope.planned - scope.silent,
        stopping=scope.stopping,
        new_masters=scope.new_masters,
    )
    planned = proxies.nodes.keys() & scope.planned
    pending = [name for name in proxies.pending if name in planned]
    unread = planned.difference(proxies.states, pending)
    if not (scope.new_masters or scope.stopping or proxies.outdated or proxies.is_salt_down):
        # The API servers have not changed, so there is no reason to doubt the other proxies.
        unread &= proxies.marked | scope.required
    stale = unread.union(pending)
    # If the update is interrupted, only the label tells that nginx may not have loaded its file.
    stale_proxies.mark_stale(cluster.kube, stale - proxies.marked)

    reloads = _Reloads(operation, proxies)
    readable = [name for name in pending if name in proxies.states]
    if scope.stopping:
        reloads.reload(readable if proxies.ready_servers else [])
        stale_proxies.record_update(operation, reloads.updated, set(), set(), {})
        return
    restarts = Restarts(operation, proxies)
    with operation.require("the update of the API proxies"):
        reloads.reload(readable)
        needed = [name for name in pending if name in reloads.obstacles]
        for name in needed:
            if name not in scope.restartable:
                cause = f"it needs a restart, which was not planned: {reloads.obstacles[name]}"
                reloads.causes[name] = cause
        if pending and not reloads.is_halted:
            restarts.restart([name for name in needed if name in scope.restartable])
            restarts.verify()

    if wrong := reloads.with_wrong_servers + restarts.with_wrong_servers:
        operation.problems.append(metalk8s_proxies.describe_wrong_servers(wrong))
    updated = reloads.updated + restarts.updated
    excused = set() if proxies.is_salt_down else unread - scope.required
    returns = {**reloads.causes, **restarts.returns}
    stale_proxies.record_update(operation, updated, stale.difference(updated), excused, returns)


class _Reloads:
    """Reloads proxies in batches, and keeps the results if that is interrupted."""

    def __init__(self, operation: Operation, proxies: Proxies) -> None:
        self._run = operation.run
        self._proxies = proxies
        self.updated: list[str] = []
        self.with_wrong_servers: list[str] = []
        # Why a proxy needs a restart, by node.
        self.obstacles: dict[str, str] = {}
        # Why a reload has failed, by node. None if the minion did not respond.
        self.causes: dict[str, object] = {}
        self.is_halted = False

    def reload(self, names: Sequence[str]) -> None:
        """Reload these proxies. Each version has its own template, and is tried on its own."""
        nodes = self._proxies.nodes
        names_by_saltenv: dict[str, list[str]] = {}
        for name in sorted(names, key=lambda name: rank_node(nodes[name])):
            if obstacle := metalk8s_proxies.find_node_obstacle(self._run.cluster, nodes[name]):
                self.obstacles[name] = obstacle
            else:
                saltenv = metalk8s_proxies.get_saltenv(nodes[name])
                names_by_saltenv.setdefault(saltenv, []).append(name)

        for saltenv, group in names_by_saltenv.items():
            rollout = Rollout()
            for batch in rollout.split(group):
                outcomes = self._reload_batch(batch, saltenv)
                rollout.successes += outcomes.count(nginx_proxy.RELOADED)
                rollout.failures += outcomes.count(nginx_proxy.FAILED)
            self.is_halted |= rollout.is_halted

    def _reload_batch(self, names: Sequence[str], saltenv: str) -> list[str]:
        run = self._run
        action = f"reloading the API proxy on {format_first_names(names)}"
        run.ensure_can_continue(action)
        run.progress("", "proxies", action)
        run.clock.tick()
        synced = self._sync_modules(names, saltenv)
        request = {
            "template": f"salt://{metalk8s_proxies.TEMPLATE}",
            "saltenv": saltenv,
            "masters": {name: {"roles": ["master"]} for name in self._proxies.masters},
            "required": sorted(self._proxies.ready_servers),
            "allowed": sorted(self._proxies.existing_servers),
        }
        returns = run.cluster.minions(resends=False).run_job(
            names, RELOAD_FUNCTION, [request], RELOAD_TIMEOUT_S, waits_if_silent=True
        )
        if any(metalk8s_proxies.is_bootstrap(self._proxies.nodes[name]) for name in names):
            # This process uses that proxy. In ten seconds, its old workers will close their
            # connections, even in the middle of a request.
            run.cluster.kube.close_idle_connections()

        outcomes = {name: self._record(name, returns.get(name), name in synced) for name in names}
        reloaded = [name for name in names if outcomes[name] == nginx_proxy.RELOADED]
        stale_proxies.unmark_stale(run.cluster.kube, reloaded)
        self.updated += reloaded
        return list(outcomes.values())

    def _sync_modules(self, names: Sequence[str], saltenv: str) -> set[str]:
        """Sync those of these minions that lack the module. Return the ones that have done so."""
        unsynced = [name for name in names if not self._proxies.states[name].has_module]
        if not unsynced:
            return set()
        arguments = [{"__kwarg__": True, "saltenv": saltenv}]
        returns = self._run.cluster.minions().run_job(
            unsynced, SYNC_FUNCTION, arguments, RELOAD_TIMEOUT_S, waits_if_silent=True
        )
        return {name for name, result in returns.items() if isinstance(result, Mapping)}

    def _record(self, name: str, job_return: object, was_synced: bool) -> str:
        """Keep the cause of a reload that did not succeed. Return the outcome."""
        cause: object
        if isinstance(job_return, Mapping):
            outcome, cause = str(job_return.get("outcome")), quote_error(job_return.get("cause"))
        elif job_return is not None and was_synced:
            outcome, cause = nginx_proxy.NEEDS_RESTART, job_return
        else:
            outcome, cause = nginx_proxy.REJECTED, job_return

        if outcome == nginx_proxy.NEEDS_RESTART:
            self.obstacles[name] = str(cause)
        elif outcome != nginx_proxy.RELOADED:
            self.causes[name] = cause
        if outcome == nginx_proxy.WRONG_SERVERS:
            self.with_wrong_servers.append(name)
        return outcome


class Restarts:
    """Restarts MetalK8s's proxies one at a time, and keeps the results if that is interrupted."""

    def __init__(self, operation: Operation, proxies: Proxies) -> None:
        self._operation = operation
        self._run = operation.run
        self._proxies = proxies
        # For each restarted node, the Pods that were not Ready before.
        self._restarted: dict[str, Collection[str]] = {}
        self.returns: dict[str, object] = {}
        self.updated: list[str] = []
        self.with_wrong_servers: list[str] = []

    def restart(self, names: Sequence[str]) -> None:
        """Restart these proxies until too many fail, or a node goes down."""
        if broken := self._proxies.broken:
            self._operation.problems += map(self._describe_broken, broken)
            return
        run = self._run
        failures = 0
        for name in names:
            node_obj = self._proxies.nodes[name]
            if failures and metalk8s_proxies.is_bootstrap(node_obj):
                continue
            if failures == MAX_FAILED_RESTARTS:
                return
            unready = retry_on_conflict(
                partial(self._mark_restarting, name), TimeLimit(API_TIMEOUT_S, run.clock)
            )
            if unready is None:
                return
            run.progress("", "proxies", f"restarting the API proxy of {name}")
            self.returns[name] = metalk8s_proxies.restart(run.cluster, node_obj, run.clock)
            if metalk8s_proxies.was_rejected(self.returns[name]):
                continue
            self._restarted[name] = unready
            if not stale_proxies.has_succeeded(self.returns[name]):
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
        unrecovered = wait_for_nodes(kube, self._restarted, run.stoppable_clock, notice.update)
        self._operation.problems += unrecovered.values()
        recovered = [name for name in self._restarted if name not in unrecovered]
        states = metalk8s_proxies.read_states(run.cluster.minions(), recovered)
        for name in recovered:
            if not stale_proxies.has_succeeded(self.returns[name]):
                continue
            metalk8s_proxies.unmark_restarting(kube, name)
            state = states.get(name)
            if state is None or state.stale_container:
                continue
            if self._proxies.is_current(state):
                self.updated.append(name)
            elif state.servers:
                self.with_wrong_servers.append(name)
        stale_proxies.unmark_stale(kube, self.updated)

    def _describe_broken(self, name: str) -> Notice:
        message = Hint(
            "it is not Ready since the restart of its API proxy, so no other proxy is restarted; ",
            metalk8s_proxies.build_repair_hint(self._proxies.nodes[name]),
            "; if the node is down for another reason, run this on the bootstrap node, then"
            " the same command again: ",
            Command(f"kubectl annotate node {name} {metalk8s_proxies.RESTART_ANNOTATION}-"),
        )
        return label_with_node("proxy-restart-unrecovered", name, message)

    def _mark_restarting(self, name: str) -> Collection[str] | None:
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


def wait_for_nodes(
    kube: Kube,
    ignored_pods: Mapping[str, Collection[str]],
    clock: Clock,
    report_wait: Callable[[str], None],
) -> dict[str, Notice]:
    """Wait until these nodes' kubelets have reconnected and their essential Pods are Ready.

    ``ignored_pods`` maps each node to the Pods that were not Ready before its restart. Call this
    after the last restart. Return a problem for each node that does not recover in time, by name.

    The restart cuts a node off from the API for more than ten seconds. That is longer than the
    leading controller manager and scheduler may fail to renew their Leases, so they exit and are
    restarted. The kubelet is cut off too. Right after the restart, the API therefore still shows
    these Pods and the proxy's own Pod as Ready, although they are not.
    """
    names = list(ignored_pods)
    kubelets = {name: watch_kubelet(kube, name) for name in names}
    clock.sleep(STATUS_DELAY_S)
    # The last known problems of each node that has not recovered. None until it has been checked.
    pending: dict[str, list[Notice] | None] = dict.fromkeys(names)

    def check_pending() -> list[Notice]:
        for name in list(pending):
            pending[name] = _find_recovery_problems(kube, name, kubelets[name], ignored_pods[name])
            if not pending[name]:
                del pending[name]
        if problems := [each for found in pending.values() for each in found or ()]:
            report_wait(describe_problems(problems))
        return [to_notice(f"{name} has not recovered") for name in pending]

    wait = Wait("the nodes to recover", READY_TIMEOUT_S, POLL_INTERVAL_S)
    try:
        wait_until(wait, check_pending, clock)
    except DeadlineError as error:
        # If a node could not be checked, the wait's own problem is the API error.
        return {
            name: _describe_unrecovered(name, problems or error.problems)
            for name, problems in pending.items()
        }
    return {}


def _find_recovery_problems(
    kube: Kube, name: str, kubelet: HeartbeatWatch, ignored_pods: Collection[str]
) -> list[Notice]:
    node_obj = kube.node(name)
    if node_obj is None:
        return []
    problems = health.find_ready_problems(node_obj) + kubelet.find_problems(name)
    for pod, pod_problems in verification.find_unready_essential_pods(kube, node_obj).items():
        if pod not in ignored_pods:
            problems += pod_problems
    # The kubelet deletes the proxy's mirror Pod before it creates the new one.
    proxy_pod = f"apiserver-proxy-{name}"
    if kube.pod(SYSTEM_NAMESPACE, proxy_pod) is None:
        problems.append(to_notice(f"Pod {SYSTEM_NAMESPACE}/{proxy_pod} does not exist"))
    return problems


def _describe_unrecovered(name: str, problems: Sequence[Notice | InvalidField]) -> Notice:
    message = Hint(
        "its recovery from the restart of its API proxy was not confirmed in time: ",
        join_hints(problems),
        "; check it again: ",
        build_command("health", name),
    )
    return label_with_node("proxy-restart-unrecovered", name, message)
