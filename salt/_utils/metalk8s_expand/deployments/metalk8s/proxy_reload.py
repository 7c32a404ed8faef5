"""Update MetalK8s's API proxies: reload them, and restart those that cannot be reloaded."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from metalk8s_expand.deployments.cluster_wide import stale_proxies
from metalk8s_expand.deployments.cluster_wide.proxy_rollout import Rollout, rank_node
from metalk8s_expand.deployments.interface.deployment import ProxyScope
from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.deployments.metalk8s.proxies import Proxies
from metalk8s_expand.deployments.metalk8s.proxy_restart import Restarts
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.remote import nginx_proxy
from metalk8s_expand.platform.sanitize import quote_error
from metalk8s_expand.runs.operation import Operation

RELOAD_FUNCTION = "metalk8s_expand_host.reload_nginx_proxy"
SYNC_FUNCTION = "saltutil.sync_all"
# A reload takes a second or two. This leaves time to restore the previous configuration.
RELOAD_TIMEOUT_S = 90.0


def update_planned(operation: Operation, scope: ProxyScope) -> None:
    """Update those of the planned proxies that need it, and record the outcome."""
    cluster = operation.run.cluster
    proxies = metalk8s_proxies.inspect(
        cluster, scope.failed, stopping=scope.stopping, new_masters=scope.new_masters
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
