"""Remove the files of roles that a node does not serve, through its minion.

Only built-in Salt functions are called, because a minion may not have this project's modules.
"""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.cluster.nodes.health import list_static_pod_manifests
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE
from metalk8s_expand.platform.messages import Notice, to_notice
from metalk8s_expand.platform.remote.clear_etcd import DATA_DIRECTORY, STOP_TIMEOUT_S
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.platform.sanitize import sanitize


def remove_static_pods(minions: Minions, name: str, node_roles: Iterable[str]) -> None:
    """Delete the manifests of these roles' static Pods, so that the kubelet stops them."""
    for path in list_static_pod_manifests(node_roles):
        _call(minions, name, "file.remove", path)


def wait_for_etcd_to_stop(kube: Kube, name: str, clock: Clock) -> None:
    """Wait for the mirror Pod to go, which the kubelet deletes once the container has stopped."""

    def find_problems() -> list[Notice]:
        pod = kube.pod(SYSTEM_NAMESPACE, f"etcd-{name}")
        return [to_notice(f"Pod etcd-{name} still exists")] if pod else []

    hint = "check that its kubelet is running, and run the same command again"
    wait_until(Wait("its etcd to stop", STOP_TIMEOUT_S, node=name, hint=hint), find_problems, clock)


def move_etcd_data_aside(minions: Minions, name: str, now: float) -> None:
    """Move the data of a removed etcd member out of the way of the next one."""
    data = f"{DATA_DIRECTORY}/member"
    if _call(minions, name, "file.directory_exists", data):
        _call(minions, name, "file.rename", data, f"{DATA_DIRECTORY}/stale-{int(now)}")


def _call(minions: Minions, name: str, function: str, *paths: str) -> bool:
    result = minions.run_job([name], function, list(paths)).get(name, "it does not respond")
    if isinstance(result, bool):
        return result
    raise DeployError(
        f"its minion has not removed {paths[0]}: {sanitize(result)}",
        code="role-files-not-removed",
        node=name,
        hint="fix that, and run the same command again",
    )
