"""Implement ``status``, ``stop`` and ``trees``: what this master does and serves.

``status`` reports the declared nodes, the active run, the queue and past runs. ``stop`` requests
that the active run ends after its current steps.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from metalk8s_expand import supported
from metalk8s_expand.certificates.collection import summarize_expiry
from metalk8s_expand.clients.kubernetes.kubeconfig import find_kubeconfig
from metalk8s_expand.clients.kubernetes.metadata import get_labels
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import cache
from metalk8s_expand.clients.salt.pillar import PILLAR_KEY, read_master_pillar
from metalk8s_expand.cluster import roster
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.config.cluster_values import VERSION
from metalk8s_expand.config.completion import (
    fill_defaults,
    find_contradictions,
    list_declared_values,
)
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.config.sources import (
    build_missing_declaration_error,
    read_cluster_configuration,
    read_valid_declaration,
)
from metalk8s_expand.console.error_text import render_error
from metalk8s_expand.console.text import Block
from metalk8s_expand.errors import SettingsError
from metalk8s_expand.expansion.queue.diagnosis import find_problems
from metalk8s_expand.expansion.queue.store import list_requests
from metalk8s_expand.nodes import health, roles, termination
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs.journal_reader import describe_current_run, follow_run, render_current_run
from metalk8s_expand.runs.lock_holder import describe_this_process
from metalk8s_expand.runs.stop import render_stop, request_stop
from metalk8s_expand.status.health_command import (
    collect_certificate_status,
    index_nodes,
    list_deployed_nodes,
)
from metalk8s_expand.status.overview_reader import read_overview
from metalk8s_expand.status.render import render_status
from metalk8s_expand.status.report_command import list_recent_runs

# The number of past runs that are shown with their outcome.
HISTORY = 10
DEPLOYMENT = "metalk8s/orchestrate/deploy_node.sls"


def status(ctx: CommandContext, follow: bool = False, with_certificates: bool = True) -> Result:
    """Return the state of every declared node, the active run, the requests and the past runs."""
    arguments.validate_flags(follow=follow, certificates=with_certificates)
    kube, leases = ctx.cluster.kube, ctx.cluster.leases()
    if follow:
        try:
            follow_run(kube, leases, ctx.progress.follow_line, ctx.clock, ctx.progress.show)
        finally:
            ctx.progress.close()
    settings, configuration, mistake = _configured(ctx)
    observed = index_nodes(ctx)
    overview = read_overview(ctx.cluster.access(), leases, list(observed.values()), ctx.clock.now())
    runs = cache.index_reports(ctx.opts)
    configuration["problems"] += find_problems(ctx.opts, kube, ctx.clock.now())
    active = describe_current_run(kube, leases, ctx.clock.now())
    # What a dead run was doing explains no problem of a node.
    doing = active["nodes"] if active and active["alive"] else {}
    in_progress = {name for name, step in doing.items() if not step["earlier_run"]}
    names = list_deployed_nodes(observed) if with_certificates else []
    expiry = summarize_expiry(collect_certificate_status(ctx, names) if with_certificates else {})
    rows = {}
    for name, node in settings.nodes.items():
        rows[name] = _status(node, observed.get(name), name in in_progress)
        rows[name]["certificates"] = expiry.get(name)
    data: Result = {
        "overview": overview.as_dict(),
        "nodes": rows,
        "certificates": expiry,
        # The pillar does not declare the bootstrap node, for example.
        "undeclared": {
            name: _describe_undeclared(node_obj)
            for name, node_obj in observed.items()
            if name not in settings.nodes
        },
        "queue": list_requests(kube),
        "runs": list(runs)[-20:],
        "history": list_recent_runs(runs, HISTORY),
        "now": active,
        "configuration": configuration,
    }
    if mistake:
        data.update(retcode=mistake.retcode, error=mistake.as_dict())
    return ctx.render(_document, data)


def _configured(ctx: CommandContext) -> tuple[Settings, Result, SettingsError | None]:
    """Return the declaration completed with the cluster's values, and where each value is from.

    A contradiction between the two is among the problems, so that both are shown. A mistake in the
    declaration is returned with its valid part: the state of the cluster is shown also then.
    """
    declared, pillar, mistake = read_valid_declaration(ctx.opts)
    if mistake is None and PILLAR_KEY not in pillar:
        mistake = build_missing_declaration_error(ctx.opts)
    known = read_cluster_configuration(ctx.opts, pillar)
    version = ctx.cluster.version()
    if version:
        known = known.with_value(VERSION, version)
    problems = [*known.problems, *map(str, find_contradictions(declared, known))]
    problems += roster.find_host_key_warnings(ctx.opts, declared.nodes.values())
    problems += filter(None, [supported.describe_vulnerability()])
    configuration = {
        "kubeconfig": find_kubeconfig(ctx.opts).as_dict(),
        "cluster": list_declared_values(declared).with_fallback(known).as_dict(),
        "problems": problems,
    }
    return fill_defaults(declared, known), configuration, mistake


def _status(node: NodeSpec, node_obj: NodeObject | None, in_progress: bool) -> dict[str, Any]:
    """Return the state of a node. A node in deployment has no problems to report yet."""
    if node_obj is not None and termination.is_terminating(node_obj):
        problem = termination.explain(node_obj, node)
        return {"state": termination.STATE, "roles": list(node.roles), "problems": [problem]}
    if in_progress or node_obj is None:
        state = "in progress" if in_progress else "not registered"
        return {"state": state, "roles": list(node.roles), "problems": []}
    return _registered(node_obj, node.roles, health.find_node_problems(node, node_obj))


def _describe_undeclared(node_obj: NodeObject) -> dict[str, Any]:
    """Return the state of a Node that the pillar does not declare."""
    node_roles = roles.parse_roles(get_labels(node_obj))
    if termination.is_terminating(node_obj):
        problem = termination.explain(node_obj)
        return {"state": termination.STATE, "roles": list(node_roles), "problems": [problem]}
    return _registered(node_obj, node_roles, health.find_ready_problems(node_obj), declared=False)


def _registered(
    node_obj: NodeObject, node_roles: Sequence[str], problems: list[str], declared: bool = True
) -> dict[str, Any]:
    """Return the state of a registered Node with these problems, and with its cordon."""
    cordon = health.find_cordon_problems(node_obj, declared)
    state = "cordoned" if cordon else "ready"
    if problems:
        state = "not ready"
    if not health.is_deployed(node_obj):
        state = "registered, not deployed"
    return {"state": state, "roles": list(node_roles), "problems": problems + cordon}


def _document(data: Result) -> list[Block]:
    mistake = render_error(data["error"]) if "error" in data else []
    return [*mistake, *render_status(data, render_current_run(data["now"]))]


def stop(ctx: CommandContext, wait_s: float = 0) -> Result:
    """Request the end of the active run; wait up to ``wait_s`` seconds for it."""
    caller = describe_this_process(ctx.progress.run, "stop")
    result = request_stop(
        ctx.cluster.leases(),
        f"asked by {caller.user} on {caller.host}",
        arguments.parse_seconds("wait_s", wait_s),
        clock=ctx.clock,
    )
    return ctx.render(render_stop, result)


def trees(ctx: CommandContext) -> Result:
    """Return where the library is, and the roots that serve the deployment, by saltenv."""
    library = Path(sys.modules["metalk8s_expand"].__file__ or "").resolve().parent
    packaged, beside = library / "srv" / "salt", library / "srv" / "beside"
    # A sync copies only the Python files of the library.
    guard = library / "pillar_guard"
    served = {}
    for saltenv, roots in (ctx.opts.get("file_roots") or {}).items():
        with_deployment = [str(root) for root in roots if (Path(root) / DEPLOYMENT).is_file()]
        if with_deployment:
            served[saltenv] = with_deployment
    return {
        "library": str(library),
        "packaged": str(packaged) if packaged.is_dir() else None,
        "packaged_beside": str(beside) if beside.is_dir() else None,
        "pillar_guard": str(guard) if (guard / "top.sls").is_file() else None,
        "served": served,
        "declared": PILLAR_KEY in read_master_pillar(ctx.opts),
    }
