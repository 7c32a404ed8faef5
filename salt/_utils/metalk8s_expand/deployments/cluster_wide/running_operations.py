"""Detect MetalK8s orchestrations that are running on this master, such as an upgrade."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Sequence

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import LockedError, raise_if_error
from metalk8s_expand.platform.kubernetes.objects import get_annotations, get_name
from metalk8s_expand.platform.messages import Command, Hint, Notice, build_command, to_notice
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.locking import holder, rules

log = logging.getLogger(__name__)

# One command may apply several SLS, as a comma-separated string or a YAML list.
SLS_SEPARATORS = re.compile(r"""[,\[\]'"\s]+""")
# The names of the runner function that starts an orchestration.
ORCHESTRATE_FUNCTIONS = ("state.orchestrate", "state.orch", "state.sls")

EARLIER_RUN_DESCRIPTION = "an orchestration of an earlier metalk8s_expand run"
ACTIVE_RUN_CODE = "run-active"
# Before Salt 3008, nothing on the master reveals the SLS of such an orchestration. MetalK8s's UI
# deploys nodes this way, and newer MetalK8s releases annotate the Node during the deployment.
UNKNOWN_SLS_DESCRIPTION = (
    "an orchestration, started through Salt's API, as by MetalK8s's user interface,"
)

# Without job titles, the process of one of our jobs is not recognized while it exits.
EXIT_GRACE_S = 1.0

DEFAULT_CONSEQUENCE = "nothing was started"
# Before Salt 3008, no runner lists orchestrations. jobs.active shows their jobs on the minions.
HINT = Hint(
    "wait until it finishes; to follow it: ",
    Command("salt-run jobs.active"),
    f"; if it is stuck, {running_jobs.KILL_HINT}",
)


def list_operations(cluster: ClusterContext, ignored_jobs: Collection[str] = ()) -> list[Notice]:
    """Describe the MetalK8s orchestrations that are running on this master, one message for each.

    This includes orchestrations left by earlier commands of this extension, and those whose SLS
    cannot be determined. The calling process and the job IDs in ``ignored_jobs`` are left out.
    """
    descriptions = []
    active_run = None
    for runner in running_jobs.list_runners(cluster.opts):
        operation = _identify_operation(runner)
        if (
            operation is None
            or runner.job in ignored_jobs
            or any(map(runner.runs_job, ignored_jobs))
        ):
            continue
        if runner.is_ours and (active_run := active_run or _describe_active_run(cluster)):
            continue
        description = f"{operation or UNKNOWN_SLS_DESCRIPTION} runs on this master"
        description += f", process {runner.pid}"
        if runner.job:
            description += f", job {runner.job}"
        if not operation and (deploying := _list_deploying_nodes(cluster)):
            description += f"; MetalK8s deploys {format_first_names(deploying)}"
        descriptions.append(to_notice(description))
    if active_run:
        descriptions.append(active_run)
    log.debug("%s other orchestrations are running on this master", len(descriptions))
    return descriptions


def ensure_none_running(
    cluster: ClusterContext,
    ignored_jobs: Collection[str] = (),
    consequence: str = DEFAULT_CONSEQUENCE,
) -> None:
    """Raise LockedError if a MetalK8s orchestration, such as an upgrade, is running on this master.

    ``consequence`` completes the message "another operation runs on this cluster, so ...".
    """
    raise_if_error(build_error(list_operations(cluster, ignored_jobs), consequence))


def watch(run: RunContext) -> Callable[[], None]:
    """Return ``ensure_none_running`` for a run that has orchestrations of its own.

    Once it has raised, it always does, because an upgrade pauses between its orchestrations.
    """
    found: list[Notice] = []

    def ensure_alone() -> None:
        if not found and list_operations(run.cluster, run.journal.known_jobs):
            run.clock.sleep(EXIT_GRACE_S)
            found.extend(list_operations(run.cluster, run.journal.known_jobs))
        raise_if_error(build_error(found, "the run has stopped"))

    return ensure_alone


def build_error(
    running: Sequence[Notice], consequence: str = DEFAULT_CONSEQUENCE
) -> LockedError | None:
    if not running:
        return None
    message = f"another operation runs on this cluster, so {consequence}"
    return LockedError(
        message, code="orchestration-running", problems=running, hint=choose_hint(running)
    )


def choose_hint(running: Sequence[Notice]) -> Hint:
    if any(problem.code == ACTIVE_RUN_CODE for problem in running):
        return Hint("wait until it finishes; to follow it: ", build_command("status", follow=True))
    return HINT


def _describe_active_run(cluster: ClusterContext) -> Notice | None:
    """Describe the run of another process on this master that holds the lock, if there is one."""
    lease = rules.parse_lease(cluster.leases().get())
    if not lease or not lease.holder or lease.process == holder.identify_process():
        return None
    message = f"another run is active: {lease.description}"
    return Notice(ACTIVE_RUN_CODE, message) if holder.is_running(lease.process) else None


def _list_deploying_nodes(cluster: ClusterContext) -> list[str]:
    return [
        get_name(node_obj)
        for node_obj in cluster.kube.nodes()
        if IN_PROGRESS_ANNOTATION in get_annotations(node_obj)
    ]


def _identify_operation(runner: RunnerProcess) -> str | None:
    """Work out from a runner process's command line which orchestration it is executing.

    Return the name of a MetalK8s SLS, a general description if the orchestration comes from this
    extension, or "" if its SLS is unknown. Return None for the backup replication and for any other
    process. The result omits the runner's arguments, because they may include pillar data.
    """
    words = [word.removeprefix("mods=") for word in runner.command]
    if any(word in ORCHESTRATE_FUNCTIONS for word in words):
        for sls in SLS_SEPARATORS.split(" ".join(words)):
            if (
                sls.startswith(releases.ORCHESTRATION_PREFIX)
                and sls != releases.BACKUP_REPLICATION.name
            ):
                return sls
    if not runner.is_forked_orchestration:
        return None
    if runner.is_ours:
        return EARLIER_RUN_DESCRIPTION
    # Any further arguments name an SLS that does not conflict with a run.
    return "" if len(words) == 1 else None
