"""Update MetalK8s's API proxies: reload them, and restart those that cannot be reloaded."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.cluster_wide import stale_proxies
from metalk8s_expand.deployments.interface.deployment import ProxyScope
from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.deployments.metalk8s.proxies import NO_MODULE, TEMPLATE
from metalk8s_expand.deployments.metalk8s.proxy_restart import Update, restart_proxies
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.messages import Command, Hint, Notice
from metalk8s_expand.platform.remote import nginx_proxy
from metalk8s_expand.platform.sanitize import quote_error
from metalk8s_expand.runs.operation import Operation

RELOAD_FUNCTION = "metalk8s_expand_host.reload_nginx_proxy"
# A reload takes a second or two. This leaves time to restore the previous configuration.
RELOAD_TIMEOUT_S = 90.0


def update_planned(operation: Operation, scope: ProxyScope) -> None:
    """Update those of the planned proxies that need it, and record the outcome."""
    cluster = operation.run.cluster
    proxies = metalk8s_proxies.inspect(
        cluster, scope.failed, scope.planned - scope.silent, scope.stopping, scope.new_masters
    )
    pending = [name for name in proxies.pending if name in scope.planned]
    unread = (proxies.nodes.keys() & scope.planned).difference(proxies.states, pending)
    if not (scope.new_masters or scope.stopping or proxies.outdated or proxies.is_salt_down):
        # The API servers have not changed, so there is no reason to doubt the other proxies.
        unread &= proxies.marked | scope.required
    stale = unread.union(pending)
    # If the update is interrupted, only the label tells that nginx may not have loaded its file.
    stale_proxies.mark_stale(cluster.kube, stale - proxies.marked)

    update = Update(operation, proxies)
    readable = [name for name in pending if name in proxies.states]
    if scope.stopping:
        _reload(update, readable if proxies.ready_servers else [])
        stale_proxies.record_update(operation, update.updated, set(), set(), {})
        return
    with operation.require("the update of the API proxies"):
        may_go_on = _reload(update, readable)
        needed = [name for name in pending if name in update.obstacles]
        for name in needed:
            if name not in scope.restartable:
                cause = f"it needs a restart, which was not planned: {update.obstacles[name]}"
                update.returns[name] = cause
        if pending and may_go_on:
            restart_proxies(update, [name for name in needed if name in scope.restartable])

    if names := format_first_names(update.with_wrong_servers):
        message = Hint(
            f"MetalK8s lists the wrong API servers for the API proxy on {names}; it reads them from"
            " the Salt mine, so refresh that first: ",
            Command("salt '*' mine.update"),
        )
        operation.problems.append(Notice("api-proxies-outdated", message))
    excused = set() if proxies.is_salt_down else unread - scope.required
    stale.difference_update(update.updated)
    stale_proxies.record_update(operation, update.updated, stale, excused, update.returns)


def _reload(update: Update, names: Sequence[str]) -> bool:
    """Return False if too many fail. Each version has its own template, so it is tried apart."""
    cluster, nodes = update.operation.run.cluster, update.proxies.nodes
    names_by_saltenv = defaultdict(list)
    for name in sorted(names, key=lambda name: stale_proxies.rank_node(nodes[name])):
        if obstacle := metalk8s_proxies.find_node_obstacle(cluster, nodes[name]):
            update.obstacles[name] = obstacle
        else:
            names_by_saltenv[metalk8s_proxies.get_saltenv(nodes[name])].append(name)
    results = [
        stale_proxies.roll_out(group, partial(_reload_batch, update, saltenv))
        for saltenv, group in names_by_saltenv.items()
    ]
    return all(results)


def _reload_batch(update: Update, saltenv: str, names: Sequence[str]) -> list[bool]:
    run, proxies = update.operation.run, update.proxies
    action = f"reloading the API proxy on {format_first_names(names)}"
    run.ensure_can_continue(action)
    run.progress("", "proxies", action)
    run.clock.tick()
    syncs = {}
    if unsynced := [name for name in names if proxies.states[name].obstacle == NO_MODULE]:
        keywords = {"__kwarg__": True, "saltenv": saltenv}
        syncs = run.cluster.minions().run_job(
            unsynced, "saltutil.sync_all", [keywords], RELOAD_TIMEOUT_S, waits_if_silent=True
        )
    request = {
        "template": f"salt://{TEMPLATE}",
        "saltenv": saltenv,
        "masters": {name: {"roles": ["master"]} for name in proxies.masters},
        "required": sorted(proxies.ready_servers),
        "allowed": sorted(proxies.existing_servers),
    }
    returns = run.cluster.minions(resends=False).run_job(
        names, RELOAD_FUNCTION, [request], RELOAD_TIMEOUT_S, waits_if_silent=True
    )
    if any(roles.has_role(proxies.nodes[name], roles.BOOTSTRAP) for name in names):
        # This process uses that proxy. In ten seconds, its old workers will close their
        # connections, even in the middle of a request.
        run.cluster.kube.close_idle_connections()

    reloaded, failures = [], 0
    for name in names:
        outcome, cause = nginx_proxy.REJECTED, returns.get(name)
        if isinstance(cause, Mapping):
            outcome, cause = str(cause.get("outcome")), quote_error(cause.get("cause"))
        elif cause is not None and isinstance(syncs.get(name), Mapping):
            # Not even a sync has given it the module.
            outcome = nginx_proxy.NEEDS_RESTART
        if outcome == nginx_proxy.RELOADED:
            reloaded.append(name)
        elif outcome == nginx_proxy.NEEDS_RESTART:
            update.obstacles[name] = str(cause)
        else:
            update.returns[name] = cause
            failures += outcome == nginx_proxy.FAILED
            if outcome == nginx_proxy.WRONG_SERVERS:
                update.with_wrong_servers.append(name)
    stale_proxies.unmark_stale(run.cluster.kube, reloaded)
    update.updated += reloaded
    return [True] * len(reloaded) + [False] * failures
