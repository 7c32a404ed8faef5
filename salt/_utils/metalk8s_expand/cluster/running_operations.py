"""Other operations of MetalK8s that run on this master."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.salt import running_jobs
from metalk8s_expand.clients.salt.running_jobs import Runner
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import LockedError, raise_if_error
from metalk8s_expand.nodes import manifest

OPERATIONS = "metalk8s.orchestrate."
ORCHESTRATE = ("state.orchestrate", "state.orch", "state.sls")
# Salt gives these names to the process of an orchestration that another process has started.
STARTED = ("fun=state.orchestrate", "fun=state.orch")
EARLIER = "an orchestration of an earlier metalk8s_expand run"
# Before Salt 3008 nothing on the master shows the SLS. MetalK8s's user interface deploys nodes so,
# and newer versions mark the Node meanwhile.
UNKNOWN = "an orchestration, started through Salt's API, as by MetalK8s's user interface,"

NOT_STARTED = "nothing was started"
# Before Salt 3008 no runner lists them: jobs.active has what they do on the minions.
HINT = (
    "wait until it ends: salt-run jobs.active shows what it does; to stop it, end its process where"
    " salt-master runs: kill PROCESS"
)


def list_operations(world: ClusterContext, known: Collection[str] = ()) -> list[str]:
    """Return the orchestrations of MetalK8s that run on this master, except the caller's own.

    ``known`` are jobs that the caller already takes into account.
    """
    descriptions = []
    for runner in running_jobs.list_runners(world.opts):
        title = _operation(runner)
        if not title or any(runner.does(job) for job in known):
            continue
        description = f"{title} runs on this master, process {runner.pid}"
        if runner.job:
            description += f", job {runner.job}"
        if title == UNKNOWN:
            nodes = [
                get_name(item)
                for item in world.kube.nodes()
                if manifest.IN_PROGRESS_ANNOTATION in (item["metadata"].get("annotations") or {})
            ]
            description += f"; MetalK8s deploys {format_first_names(nodes)}" if nodes else ""
        descriptions.append(description)
    return descriptions


def ensure_none(
    world: ClusterContext, known: Collection[str] = (), consequence: str = NOT_STARTED
) -> None:
    """Raise LockedError if another operation than these jobs runs on this cluster."""
    raise_if_error(build_error(list_operations(world, known), consequence))


def build_error(running: Sequence[str], consequence: str = NOT_STARTED) -> LockedError | None:
    if not running:
        return None
    message = f"another operation runs on this cluster, so {consequence}"
    return LockedError(message, problems=running, hint=HINT)


def is_ours(runner: Runner, jobs: Collection[str]) -> bool:
    """Return whether a run of ``expand`` started this orchestration;

    ``jobs`` are those of its journal.
    """
    return _operation(runner) == EARLIER or any(runner.does(job) for job in jobs)


def _operation(runner: Runner) -> str:
    """Return the name of the orchestration, or nothing.

    The name omits the arguments: a pillar may be among them.
    """
    words = [word.removeprefix("mods=") for word in runner.words]
    sls = next((word for word in words if word.startswith(OPERATIONS)), "")
    if sls and any(word in ORCHESTRATE for word in words):
        return sls
    if any(word in STARTED for word in words):
        if any(word.startswith("metalk8s_expand.") for word in words):
            return EARLIER
        # A command line with other words names its own SLS.
        return UNKNOWN if len(words) == 1 else ""
    return ""
