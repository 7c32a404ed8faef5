"""Implement the commands ``status``, ``stop`` and ``trees``."""

from __future__ import annotations

import sys
from contextlib import closing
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
from metalk8s_expand.cluster.hosts import duplicates, unverified_hosts
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.deployments.cluster_wide.saltenv_inspector import describe_saltenvs
from metalk8s_expand.operations.queue.diagnosis import find_queue_problems
from metalk8s_expand.operations.queue.rules import format_requests
from metalk8s_expand.operations.queue.store import read_requests
from metalk8s_expand.operations.status.nodes import judge_nodes, read_prepared_hosts
from metalk8s_expand.operations.status.overview import (
    is_in_service,
    read_certificates,
    read_nodes,
    read_overview,
    read_proxies,
)
from metalk8s_expand.operations.status.render import render_configuration, render_status
from metalk8s_expand.operations.status.results import Status, serialize_problems
from metalk8s_expand.platform.console.salt_output import adapt_text
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.client import find_kubeconfig
from metalk8s_expand.platform.messages import Hint, Notice, to_notice
from metalk8s_expand.platform.salt.master import find_ignored_options
from metalk8s_expand.platform.salt.pillar import PILLAR_KEY, read_master_pillar
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.journal.reader import (
    describe_current_run,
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
DEPLOY_NODE_SLS_PATH = DEPLOY_NODE_SLS.replace(".", "/") + ".sls"


def status(
    ctx: CommandContext, follow: bool = False, with_certificates: bool = True, verbose: bool = False
) -> Result:
    arguments.validate_flags(follow=follow, certificates=with_certificates, verbose=verbose)
    cluster, progress = ctx.cluster, ctx.progress
    if follow:
        with closing(progress):
            leases = cluster.leases()
            follow_run(
                cluster.kube, leases, progress.follow_line, ctx.clock, progress.start_display
            )

    settings, values, warnings, error = _read_configuration(ctx)
    kubeconfig = find_kubeconfig(ctx.opts)
    with cluster.kube.cache_node_lists():
        result, data = _read_status(ctx, settings, with_certificates, warnings, error)

    saltenvs = data["saltenvs"] = describe_saltenvs(cluster, settings, verbose)
    data["configuration"] = {
        "kubeconfig": kubeconfig.as_dict(),
        "cluster": values.as_dict(),
        **serialize_problems(result.warnings),
    }
    if error:
        data |= {"retcode": error.retcode, "error": error.as_dict()}
    shown_values = {"Kubeconfig": kubeconfig, **values.values}
    details = render_configuration(saltenvs, shown_values) if verbose else []
    return ctx.render(lambda _: render_status(result, verbose) + details, data)


def _read_configuration(
    ctx: CommandContext,
) -> tuple[Settings, ClusterConfiguration, list[Notice], SettingsError | None]:
    """A mistake in the declaration must not hide the cluster, so it is returned, not raised."""
    declared, pillar, error = read_valid_declaration(ctx.opts)
    if error is None and PILLAR_KEY not in pillar:
        error = build_missing_declaration_error(ctx.opts)
    found = read_cluster_configuration(ctx.opts, pillar)
    if version := ctx.cluster.version():
        found = found.with_value(VERSION, version)
    warnings = [
        *found.problems,
        *find_ignored_options(ctx.opts),
        *(to_notice(Hint(field)) for field in find_contradictions(declared, found)),
        *unverified_hosts.find_warnings(ctx.opts, declared, declared.nodes.values()),
    ]
    if vulnerability := supported.describe_vulnerability():
        warnings.append(to_notice(vulnerability))
    values = list_declared_values(declared).with_fallback(found)
    return fill_defaults(declared, found), values, warnings, error


def _read_status(
    ctx: CommandContext,
    settings: Settings,
    asks_minions: bool,
    warnings: list[Notice],
    error: SettingsError | None,
) -> tuple[Status, Result]:
    """Return the state of the cluster for the text, and as JSON."""
    cluster, kube, declared = ctx.cluster, ctx.cluster.kube, settings.nodes
    observed = read_nodes(cluster)
    overview = read_overview(cluster, observed, ctx.clock.now())
    survey = duplicates.find_duplicates(cluster, node_objects=observed, declared=declared)
    warnings = [
        *warnings,
        *find_queue_problems(ctx.opts, kube, ctx.clock.now()),
        *survey.problems,
        *survey.warnings,
    ]
    run = describe_current_run(kube, cluster.leases(), ctx.clock.now())
    journal = read_journal(kube)
    in_progress = list_nodes_in_progress(run)
    nodes, others = judge_nodes(cluster, declared, observed, journal, in_progress, ctx.clock.now())
    certificates = {}
    if asks_minions:
        warnings += read_proxies(cluster, overview)[1]
        by_node = read_certificates(cluster, filter(is_in_service, observed.values()), ctx.clock)
        certificates = {name: expiry.summarize(each) for name, each in by_node.items()}

    # Only the stored command has the run's options, such as ``plan=``.
    command = storage.find_command(ctx.opts, run["run"]) if run else None
    listing = render_current_run(run, command, unfinished.is_called_off(journal, observed))
    requests = list(read_requests(kube).values())
    result = Status(
        overview=overview,
        nodes=nodes,
        prepared_hosts=read_prepared_hosts(cluster, declared, observed),
        certificates=certificates,
        warning_days=settings.certificates.warning,
        activity=list(filter(None, [listing, format_requests(requests) if requests else None])),
        history=storage.list_recent_runs(ctx.opts, MAX_HISTORY_ENTRIES),
        warnings=warnings + others,
        error=error,
    )
    return result, {
        **result.as_dict(),
        "now": run,
        "queue": [request.as_dict() for request in requests],
        "runs": list(storage.index_latest(ctx.opts, MAX_RUN_IDS)),
    }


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
    library = Path(sys.modules["metalk8s_expand"].__file__ or "").resolve().parent
    packaged, beside = library / "srv" / "salt", library / "srv" / "beside"
    guard = library / "pillar_guard"
    served = {
        saltenv: [str(root) for root in roots if Path(root, DEPLOY_NODE_SLS_PATH).is_file()]
        for saltenv, roots in (ctx.opts.get("file_roots") or {}).items()
    }
    # Only pip installs the SLS files. Salt's sync copies nothing but the library's Python files.
    return {
        "library": str(library),
        "packaged": str(packaged) if packaged.is_dir() else None,
        "packaged_beside": str(beside) if beside.is_dir() else None,
        "pillar_guard": str(guard) if (guard / "top.sls").is_file() else None,
        "served": {saltenv: roots for saltenv, roots in served.items() if roots},
        "declared": PILLAR_KEY in read_master_pillar(ctx.opts),
    }
