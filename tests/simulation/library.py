"""Connect the library to a simulated cluster. This lists everything that is not the real code."""

from __future__ import annotations

import gc
import ipaddress
import json
import logging
import os
import threading
from concurrent import futures
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import mock

# Importing this runs a program, which a unit test may not do once it has started.
import salt.state  # noqa: F401

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.cluster.config import sources
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import client
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.deployments.metalk8s.adjustments import inspection
from metalk8s_expand.operations.preflight import findings, next_boot, peer_ports, trials
from metalk8s_expand.operations.removal import operation
from metalk8s_expand.operations.removal.planning import discovery
from metalk8s_expand.platform import tcp
from metalk8s_expand.platform.salt import capacity, file_server, running_jobs, sls_renderer
from metalk8s_expand.platform.salt import pillar as compilation
from metalk8s_expand.platform.ssh import host_keys
from metalk8s_expand.runs.locking import holder, lock
from metalk8s_expand.runs.reports import storage
from tests.fakes import salt_loaders
from tests.simulation import ssh
from tests.simulation.machines import KUBELET

# ``cluster`` is the one that was last created or called.
current = SimpleNamespace(cluster=None)
# What has been replaced, by name and owner.
_ORIGINALS = {}
# Rendering an SLS takes seconds, so all clusters share the results.
_RENDERED = {}
# Without this, inspecting those results would take a third of a search.
_INSPECTED = {}
# Copying clusters creates many objects, and each full collection also visits all of Salt's.
GC_THRESHOLD = 50_000


class SimulatedContext(ClusterContext):
    """Hands out the parts of a simulated cluster as its clients."""

    def __init__(self, cluster):
        super().__init__(cluster.opts, cluster.kube)
        self._cluster = cluster

    def minions(self, resends=True):
        return self._cluster.minions

    def keys(self):
        return self._cluster.keys

    def orchestrations(self, declared=0):
        return self._cluster.master

    def ssh(self):
        return self._cluster.ssh

    def salt_ssh(self):
        return self._cluster.salt_ssh


@contextmanager
def connect(uses_threads=False):
    """Patch everything else. Without threads, a command sends its requests in a fixed order."""
    replacements = [*_list_other_systems(), *_list_shortcuts()]
    if not uses_threads:
        replacements += _list_thread_replacements()
    with _replace(replacements):
        yield


def restore(name):
    """Return a context in which the library has its own function of this name again."""
    return _replace([(owner, name, original) for owner, original in _ORIGINALS[name].items()])


@contextmanager
def _replace(replacements):
    with ExitStack() as patches:
        for owner, name, replacement in replacements:
            _ORIGINALS.setdefault(name, {}).setdefault(owner, getattr(owner, name))
            patches.enter_context(mock.patch.object(owner, name, replacement))
        yield


@contextmanager
def connect_for_search():
    """Like ``connect``, but also skip slow work that no invariant looks at."""
    logging.disable(logging.CRITICAL)
    thresholds = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD)
    try:
        with (
            connect(),
            salt_loaders.fake_machine(),
            salt_loaders.cache_module_searches(),
            _replace([(storage, "save_html_report", lambda *arguments: "report.html")]),
            _replace([(capacity, "ensure_space", lambda opts: None)]),
            mock.patch.object(inspection, "_inspect_roles", _remember(inspection._inspect_roles)),
            mock.patch.object(ipaddress, "ip_address", cache(ipaddress.ip_address)),
        ):
            yield
    finally:
        gc.set_threshold(*thresholds)
        logging.disable(logging.NOTSET)


def _remember(inspect_roles):
    def inspect_once(files, renderer, node):
        paths = sorted(path for path in current.cluster.master.tree.rglob("*") if path.is_file())
        key = (node.version, node.roles, *(path.name + path.read_text() for path in paths))
        if key not in _INSPECTED:
            _INSPECTED[key] = inspect_roles(files, renderer, node)
        return _INSPECTED[key]

    return inspect_once


def _forward(method):
    def call(*arguments, **keywords):
        return attrgetter(method)(current.cluster)(*arguments, **keywords)

    return call


def _list_other_systems():
    yield client.Etcd, "post", staticmethod(_forward("etcd.post"))
    yield etcd_snapshot, "take_etcd_snapshot", _forward("take_snapshot")
    yield file_server, "Fileserver", lambda opts: current.cluster.master
    yield running_jobs, "list_runners", _forward("master.list_runners")
    yield running_jobs, "kill", _forward("master.kill_runner")
    yield host_keys, "match_patterns", ssh.match_patterns
    yield tcp, "try_connections", _forward("try_connections")
    yield holder, "read_pid_scope", lambda: ("boot", "pids")
    yield holder, "read_process_fingerprint", lambda pid: f"boot/pids/1/{current.cluster.calls}"
    for module in (discovery, verification):
        yield module, "find_api_server_problems", _forward("check_api_server")
    for module in (compilation, sources):
        yield module, "compile_pillar", _forward("compile_pillar")


def _list_shortcuts():
    yield findings, "CHECKS", {name: findings.CHECKS[name] for name in ssh.CHECKS}
    yield next_boot, "CHECKS", [name for name in next_boot.CHECKS if name in ssh.CHECKS]
    for name in ("try_copy", "try_dnf"):
        yield trials, name, lambda *arguments: None
    yield inspection, "open_renderer", _open_caching_renderer
    yield sources, "DEFAULT_BOOTSTRAP_FILE", "/nonexistent/bootstrap.yaml"
    yield client, "canonicalize_url", cache(client.canonicalize_url)
    yield client, "ThreadPoolExecutor", lambda max_workers: nullcontext(SimpleNamespace(map=map))
    yield os, "fsync", lambda descriptor: None
    yield capacity, "find_deployment_limit", lambda opts, wanted: None
    yield verification, "find_unreachable_kubelets", _find_stopped_kubelets


def _find_stopped_kubelets(addresses):
    """A running host refuses the connection at once, so this needs no time and has no faults."""
    machines = current.cluster.machines
    return {
        name: f"{address}: Connection refused"
        for name, address in addresses.items()
        if address in machines and machines[address].is_on and not machines[address].runs(KUBELET)
    }


def _list_thread_replacements():
    yield futures.ThreadPoolExecutor, "submit", _run_at_once
    yield lock.Lock, "renewing", _renew_on_ticks
    for module in (operation, peer_ports):
        yield module, "threading", SimpleNamespace(Thread=_InlineThread)


@contextmanager
def _open_caching_renderer(opts, saltenv, pillar):
    """Like ``open_renderer``, but start Salt only for an SLS that has not been rendered yet."""
    paths = sorted(Path(opts["file_roots"][saltenv][0]).rglob("*.sls"))
    rendered = _RENDERED.setdefault(tuple(path.name + path.read_text() for path in paths), {})
    # Each of the library's updates replaces all values of the previous one.
    pillars = [pillar]

    def render(*arguments):
        key = json.dumps([pillars[-1], arguments])
        if key not in rendered:
            rendered[key] = open_renderer(json.dumps(pillars[-1])).render(*arguments)
        return rendered[key]

    with ExitStack() as resources:

        @cache
        def open_renderer(text):
            renderer = sls_renderer.open_renderer(opts, saltenv, json.loads(text))
            return resources.enter_context(renderer)

        yield SimpleNamespace(render=render, update_pillar=pillars.append)


def _run_at_once(executor, function, /, *arguments, **keywords):
    future = futures.Future()
    try:
        future.set_result(function(*arguments, **keywords))
    except Exception as error:
        future.set_exception(error)
    return future


class _InlineThread(threading.Thread):
    def start(self):
        self.run()

    def join(self, timeout=None):
        """It has already ended."""


@contextmanager
def _renew_on_ticks(held_lock, max_blocked_s):
    locks = current.cluster.process.locks
    locks.append(held_lock)
    try:
        yield
    finally:
        locks.pop()
