"""Restart the controller managers one at a time, so that the others keep running."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.platform.clock import Clock, Task, Wait, poll_problems
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, PodObject, get_name
from metalk8s_expand.platform.messages import Command, Hint, Problem, to_problem
from metalk8s_expand.runs.output.progress import WaitNotice

CONTROLLER_MANAGER = "kube-controller-manager"
# The kubelet waits up to five minutes before it restarts a crash-looping container.
RESTART_TIMEOUT_S = 360.0
RESTART_POLL_INTERVAL_S = 2.0
KILL_TIMEOUT_S = 15.0


def restart_all(
    cluster: ClusterContext, clock: Clock, before_restart: Callable[[str], None], notice: WaitNotice
) -> Task[None]:
    """Restart the running controller managers one at a time; yield while waiting for one.

    ``before_restart`` is called with the name of each master, and may raise to abort. If a
    controller manager does not become Ready again, DeployError is raised and the remaining ones are
    not restarted.
    """
    for master in map(get_name, cluster.kube.nodes(roles.format_label_key(roles.MASTER))):
        restart_count = _count_restarts_if_ready(_read_pod(cluster.kube, master))
        if restart_count is None:
            continue
        before_restart(master)
        responses = cluster.minions(resends=False).run_job(
            [master], "ps.pkill", [CONTROLLER_MANAGER], KILL_TIMEOUT_S
        )
        if not isinstance(responses.get(master), Mapping):
            raise DeployError(
                f"cannot restart {CONTROLLER_MANAGER} on {master}: its minion did not stop it",
                code="controller-manager-restart-failed",
                hint=Hint(f"on {master}, run: ", Command(f"pkill --full {CONTROLLER_MANAGER}")),
            )
        yield from _wait_for_restart(cluster.kube, master, restart_count, clock, notice)


def _wait_for_restart(
    kube: Kube, master: str, restart_count: int, clock: Clock, notice: WaitNotice
) -> Task[None]:
    pod = f"{CONTROLLER_MANAGER}-{master}"

    def find_problems() -> list[Problem]:
        pod_obj = _read_pod(kube, master)
        if _count_restarts_if_ready(pod_obj) not in (None, restart_count):
            return []
        problems = health.find_pod_problems(f"Pod {pod}", pod_obj)
        return problems or [to_problem(f"the kubelet has not reported a restart of Pod {pod}")]

    hint = Hint(
        "find the cause on the bootstrap node: ",
        Command(f"kubectl --namespace {SYSTEM_NAMESPACE} describe pod {pod}"),
    )
    wait = Wait(
        f"{pod} to restart",
        RESTART_TIMEOUT_S,
        RESTART_POLL_INTERVAL_S,
        hint=hint,
        error=DeployError,
        code="controller-manager-restart-failed",
    )
    yield from poll_problems(wait, notice.watch(find_problems), clock)


def _read_pod(kube: Kube, master: str) -> PodObject:
    return kube.pod(SYSTEM_NAMESPACE, f"{CONTROLLER_MANAGER}-{master}") or {}


def _count_restarts_if_ready(pod: PodObject) -> int | None:
    """Return the restart count of a controller manager, or None unless it is Ready."""
    containers = (pod.get("status") or {}).get("containerStatuses") or ()
    if not containers or health.find_ready_problems(pod):
        return None
    return int(containers[0].get("restartCount", 0))
