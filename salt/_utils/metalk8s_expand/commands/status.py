"""Implement the commands ``status``, ``stop`` and ``trees``."""

from __future__ import annotations

import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from metalk8s_expand import supported
from metalk8s_expand.cluster.certificates import expiry
from metalk8s_expand.cluster.config import arguments
from metalk8s_expand.cluster.config.cluster_values import VERSION, ClusterConfiguration
from metalk8s_expand.cluster.config.settings import (
    Settings,
    fill_defaults,
    find_contradictions,
    list_declared_values,
)
from metalk8s_expand.cluster.config.sources import (
    build_missing_declaration_error,
    read_cluster_configuration,
    read_valid_declaration,
)
from metalk8s_expand.cluster.hosts import duplicates, prepared_hosts, unverified_hosts
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.deployments.cluster_wide.saltenv_inspector import SaltenvInspector
from metalk8s_expand.operations.queue.diagnosis import find_queue_problems
from metalk8s_expand.operations.queue.store import read_requests
from metalk8s_expand.operations.status.reader import (
    get_saltenvs,
    list_deployed_nodes,
    read_certificates,
    read_nodes,
    read_overview,
    read_proxies,
)
from metalk8s_expand.operations.status.render import render_status
from metalk8s_expand.operations.status.results import JudgedNode, NodeState, Status
from metalk8s_expand.platform.console.salt_output import adapt_text
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.client import find_kubeconfig
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels
from metalk8s_expand.platform.messages import (
    Hint,
    Problem,
    Text,
    serialize_details,
    serialize_texts,
    to_problem,
)
from metalk8s_expand.platform.salt.master import find_ignored_options
from metalk8s_expand.platform.salt.pillar import PILLAR_KEY, read_master_pillar
from metalk8s_expand.platform.salt.saltenv import ORCHESTRATION
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.journal.reader import (
    describe_current_run,
    describe_unfinished,
    follow_run,
    list_nodes_in_progress,
    read_journal,
    render_current_run,
)
from metalk8s_expand.runs.locking.holder import describe_this_process
from metalk8s_expand.runs.locking.stop import render_stop, request_stop
from metalk8s_expand.runs.reports import storage

MAX_HISTORY_ENTRIES = 10
MAX_RUN_IDS = 20
# The orchestration that deploys a node, relative to a Salt file root.
DEPLOY_NODE_SLS_PATH = ORCHESTRATION.replace(".", "/") + ".sls"


def status(
    ctx: CommandContext, follow: bool = False, with_certificates: bool = True, verbose: bool = False
) -> Result:
    """With ``follow``, first show the progress of the active run until it finishes."""
    arguments.validate_flags(follow=follow, certificates=with_certificates, verbose=verbose)
    kube = ctx.cluster.kube
    leases = ctx.cluster.leases()
    if follow:
        try:
            follow_run(
                kube, leases, ctx.progress.follow_line, ctx.clock, ctx.progress.start_display
            )
        finally:
            ctx.progress.close()

    settings, values, warnings, error = _read_configuration(ctx)
    kubeconfig = find_kubeconfig(ctx.opts)
    with (
        closing(SaltenvInspector(ctx.cluster, settings, ctx.clock)) as inspector,
        kube.cache_node_lists(),
    ):
        observed = read_nodes(ctx.cluster)
        overview = read_overview(ctx.cluster, list(observed.values()), ctx.clock.now())
        warnings += find_queue_problems(ctx.opts, kube, ctx.clock.now())
        survey = duplicates.find_duplicates(
            ctx.cluster, node_objects=observed, declared=settings.nodes
        )
        warnings += survey.problems + survey.warnings
        current_run = describe_current_run(kube, leases, ctx.clock.now())
        certificates = {}
        # Without certificates, the command does not wait for any minion.
        if with_certificates:
            proxies, proxy_problems = read_proxies(ctx.cluster)
            overview = replace(overview, outdated_proxies=proxies.outdated)
            warnings += proxy_problems
            saltenvs = get_saltenvs(observed)
            deployed_names = list_deployed_nodes(observed)
            by_node = read_certificates(ctx.cluster, deployed_names, saltenvs, ctx.clock)
            certificates = expiry.summarize(by_node, saltenvs)
        inspected_saltenvs = inspector.collect()

    preparations = prepared_hosts.read(ctx.cluster, observed)
    journal = read_journal(kube)
    works = unfinished.select_open(journal, observed, settings.nodes)
    advice = unfinished.index_advice(works)
    in_progress = list_nodes_in_progress(current_run)
    nodes = {
        name: _judge_node(
            settings.nodes.get(name), observed.get(name), name in in_progress, advice.get(name)
        )
        for name in {**settings.nodes, **observed}
    }
    for message in describe_unfinished(ctx.cluster, works, ctx.clock.now()):
        if (name := str(message.node)) not in in_progress:
            (nodes[name].problems if name in nodes else warnings).append(message)
    for name, why in unfinished.find_left_out(journal, observed, settings.nodes).items():
        if name not in works:
            nodes[name].problems.append(why)

    result = Status(
        overview=overview,
        declared=settings.nodes,
        nodes=nodes,
        preparations=preparations,
        certificates=certificates,
        requests=list(read_requests(kube).values()),
        history=storage.list_recent_runs(ctx.opts, MAX_HISTORY_ENTRIES),
        saltenvs=inspected_saltenvs,
        warnings=warnings,
        error=error,
    )
    data = {
        "overview": overview.as_dict(),
        **_serialize_nodes(result),
        "queue": [request.as_dict() for request in result.requests],
        # The IDs of earlier runs. "history" has their summaries, and "now" is the active run.
        "runs": list(storage.index_latest(ctx.opts, MAX_RUN_IDS)),
        "history": result.history,
        "now": current_run,
        "configuration": {
            "kubeconfig": kubeconfig.as_dict(),
            "cluster": values.as_dict(),
            "problems": serialize_texts(warnings),
            "problem_details": serialize_details(warnings),
        },
        "saltenvs": inspected_saltenvs,
    }
    if error:
        data |= {"retcode": error.retcode, "error": error.as_dict()}
    command = storage.find_command(ctx.opts, current_run["run"]) if current_run else None
    listing = render_current_run(current_run, command, unfinished.is_called_off(journal, observed))
    configuration = {"Kubeconfig": kubeconfig, **values.values} if verbose else {}
    return ctx.render(lambda _: render_status(result, listing, configuration), data)


def _serialize_nodes(result: Status) -> Result:
    certificates = {name: each.as_dict() for name, each in result.certificates.items()}
    return {
        "nodes": {
            name: {
                **result.nodes[name].as_dict(),
                "certificates": certificates.get(name),
                "prepared": name in result.preparations and not result.explain_gap(name),
            }
            for name in result.declared
        },
        "certificates": certificates,
        "undeclared": {
            name: node.as_dict()
            for name, node in result.nodes.items()
            if name not in result.declared
        },
        "prepared_hosts": {
            name: {
                "version": preparation.version,
                "roles": list(preparation.roles),
                "address": preparation.address,
                "complete": preparation.is_complete,
                "outdated": result.explain_gap(name),
            }
            for name, preparation in result.preparations.items()
        },
    }


def _read_configuration(
    ctx: CommandContext,
) -> tuple[Settings, ClusterConfiguration, list[Problem], SettingsError | None]:
    """Return the effective settings, each value's source, warnings, and any error in the pillar.

    A mistake in the ``metalk8s_expand`` pillar must not hide the state of the cluster, so its valid
    part is used and the error is returned instead of raised. Likewise, a pillar value that
    contradicts the cluster's own configuration is listed as a problem, which shows both values.
    """
    declared, pillar, error = read_valid_declaration(ctx.opts)
    if error is None and PILLAR_KEY not in pillar:
        error = build_missing_declaration_error(ctx.opts)
    cluster_values = read_cluster_configuration(ctx.opts, pillar)
    version = ctx.cluster.version()
    if version:
        cluster_values = cluster_values.with_value(VERSION, version)

    problems = [*cluster_values.problems, *find_ignored_options(ctx.opts)]
    problems += [to_problem(Hint(field)) for field in find_contradictions(declared, cluster_values)]
    problems += unverified_hosts.find_warnings(ctx.opts, declared, declared.nodes.values())
    vulnerability = supported.describe_vulnerability()
    if vulnerability:
        problems.append(to_problem(vulnerability))

    values = list_declared_values(declared).with_fallback(cluster_values)
    return fill_defaults(declared, cluster_values), values, problems, error


def _judge_node(
    node: NodeSpec | None, node_obj: NodeObject | None, in_progress: bool, advice: Text | None
) -> JudgedNode:
    """``node`` is None for a Node that is not declared."""
    node_roles = node.roles if node else roles.parse_roles(get_labels(node_obj or {}))
    if node_obj is not None and termination.is_terminating(node_obj):
        problem = termination.explain(node_obj, None if advice else node)
        return JudgedNode(NodeState.TERMINATING, node_roles, [problem])
    if node and in_progress:
        # It is too early to report problems of a node that is still being deployed.
        return JudgedNode(NodeState.IN_PROGRESS, node_roles, [])
    if node_obj is None:
        return JudgedNode(NodeState.NOT_REGISTERED, node_roles, [])
    problems = (
        health.find_node_problems(node, node_obj) if node else health.find_ready_problems(node_obj)
    )
    cordon_problems = health.find_cordon_problems(node_obj, node is not None, advice)
    if not health.is_deployed(node_obj):
        state = NodeState.NOT_DEPLOYED
    elif problems:
        state = NodeState.NOT_READY
    else:
        state = NodeState.CORDONED if cordon_problems else NodeState.READY
    return JudgedNode(state, node_roles, problems + cordon_problems)


def stop(ctx: CommandContext, wait_s: float = 0) -> Result:
    """Ask the active run to stop, and wait up to ``wait_s`` seconds for it to exit."""
    caller = describe_this_process(ctx.progress.run, "stop")
    result = request_stop(
        ctx.cluster.leases(),
        f"asked by {caller.user} on {caller.host}",
        arguments.parse_seconds("wait_s", wait_s),
        clock=ctx.clock,
    )
    return ctx.render(lambda _: adapt_text(render_stop(result)), result)


def trees(ctx: CommandContext) -> Result:
    """Return this extension's directories, for an operator who is configuring the master.

    ``library`` is the directory of the Python library. ``packaged`` is the SLS directory to add to
    ``file_roots`` on a master without MetalK8s, and ``packaged_beside`` the one to add on MetalK8s.
    Both are None unless the extension was installed with pip.

    ``pillar_guard`` is the directory to put first in ``pillar_roots``, so that a mistake in the
    node list cannot break the master's pillar. It is None if its SLS files are not installed.

    Two keys show the current configuration. ``served`` lists, by saltenv, the ``file_roots`` that
    contain ``deploy_node.sls``. ``declared`` says whether the master's pillar has the key
    ``metalk8s_expand``.
    """
    library = Path(sys.modules["metalk8s_expand"].__file__ or "").resolve().parent
    packaged = library / "srv" / "salt"
    # The SLS files that can be served next to those of MetalK8s, because they override none.
    packaged_beside = library / "srv" / "beside"
    # Its SLS files may be missing, because Salt's sync copies only the library's Python files.
    pillar_guard = library / "pillar_guard"
    roots_by_saltenv = {}
    for saltenv, roots in (ctx.opts.get("file_roots") or {}).items():
        deployment_roots = [
            str(root) for root in roots if (Path(root) / DEPLOY_NODE_SLS_PATH).is_file()
        ]
        if deployment_roots:
            roots_by_saltenv[saltenv] = deployment_roots
    return {
        "library": str(library),
        "packaged": str(packaged) if packaged.is_dir() else None,
        "packaged_beside": str(packaged_beside) if packaged_beside.is_dir() else None,
        "pillar_guard": str(pillar_guard) if (pillar_guard / "top.sls").is_file() else None,
        "served": roots_by_saltenv,
        "declared": PILLAR_KEY in read_master_pillar(ctx.opts),
    }
