"""Record what works on a node before its reboot, and compare the node with that afterwards."""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts.boots import READ_FUNCTION
from metalk8s_expand.cluster.nodes.cordon import describe_external_cordon
from metalk8s_expand.cluster.workloads import drain_rules, loss_rules, owners
from metalk8s_expand.cluster.workloads.drain_rules import format_pod_name, get_workload
from metalk8s_expand.cluster.workloads.placement import matches_any_term
from metalk8s_expand.cluster.workloads.readiness import has_stayed_up, was_up
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    NodeSelectorTerm,
    PodObject,
    get_name,
)
from metalk8s_expand.platform.messages import Notice, to_notice
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import NodeBaseline

# Prints a line for each path. A device may get another name with each boot, but keeps its UUID.
# ls triggers an automount.
MOUNTS_COMMAND = """
for path in {}; do
    ls -d "$path/." >/dev/null 2>&1
    echo mount: $(findmnt --noheadings --output TARGET,FSTYPE,FSROOT,UUID --target "$path" | uniq) \
        $([ -b "$path" ] && blkid --output value --match-tag UUID "$path")
done
"""
# The size of a baseline's entry, besides its names.
MOUNT_BYTES = 100
CONTAINER_BYTES = 20


class LocalVolumes:
    """The paths of the cluster's local volumes. Those of one node share their node affinity."""

    def __init__(self, volumes: Iterable[loss_rules.PersistentVolumeObject]) -> None:
        self._groups: dict[str, tuple[list[NodeSelectorTerm], set[str]]] = {}
        for each in filter(loss_rules.is_on_local_disk, volumes):
            terms = loss_rules.get_affinity_terms(each)
            _, paths = self._groups.setdefault(repr(terms), (terms, set()))
            paths.add((each["spec"].get("local") or each["spec"]["hostPath"])["path"])

    def list_paths(self, node: NodeObject, pods: Sequence[PodObject]) -> list[str]:
        """A volume without a Pod counts too, because it may get one at any time."""
        paths: set[str] = set()
        for terms, group in self._groups.values():
            if not terms or matches_any_term(node, terms):
                paths |= group
        for pod in filter(loss_rules.is_at_risk, drain_rules.select_pods_to_evict(pods)):
            mounted = pod["spec"].get("volumes") or ()
            paths |= {v["hostPath"]["path"] for v in mounted if loss_rules.writes_to_host(pod, v)}
        return sorted(paths)


def read_baseline(run: RunContext, node: NodeObject, volumes: LocalVolumes) -> NodeBaseline:
    cluster, name, now = run.cluster, get_name(node), run.clock.now()
    pods = cluster.kube.list_node_pods(name)
    mounts = _read_mounts(cluster, name, volumes.list_paths(node, pods))
    return NodeBaseline(
        {_name(pod): _get_container_id(pod) for pod in _select_own(pods) if was_up(pod, now)},
        # A boot empties a tmpfs in any case.
        {path: mount for path, mount in mounts.items() if mount and "tmpfs" not in mount.split()},
        cordoned_by=describe_external_cordon(cluster.kube.node(name) or {}),
    )


def estimate_bytes(node: NodeObject, pods: Sequence[PodObject], volumes: LocalVolumes) -> int:
    """Return how much of the journal the node's baseline will take. A mount repeats its path."""
    paths = sum(2 * len(path) + MOUNT_BYTES for path in volumes.list_paths(node, pods))
    return paths + sum(len(_name(pod)) + CONTAINER_BYTES for pod in _select_own(pods))


def find_regressions(
    run: RunContext, name: str, baseline: NodeBaseline, is_rebooted: bool
) -> Iterator[Notice]:
    cluster, now = run.cluster, run.clock.now()
    pods = defaultdict(list)
    for pod in cluster.kube.list_node_pods(name):
        pods[_name(pod)].append(pod)
    for subject, old_id in baseline.pods.items():
        own = pods[subject]
        # A Pod's status outlasts the reboot, until the kubelet gets to it.
        stale_id = old_id if is_rebooted and old_id else None
        if any(has_stayed_up(pod, now) and _get_container_id(pod) != stale_id for pod in own):
            continue
        kind, namespace, owner = re.split("[ /]", subject, maxsplit=2)
        daemon_set = drain_rules.Owner(namespace, "apps/v1", kind, owner)
        if own or kind != "DaemonSet" or owners.read_owner(cluster.kube, daemon_set) is not None:
            reason = drain_rules.explain_pod(own[-1]) if own else "it has no Pod there now"
            yield to_notice(f"{subject} worked on the node before: {reason}")
    for path, mount in _read_mounts(cluster, name, list(baseline.volumes)).items():
        if mount != baseline.volumes[path]:
            place = f"on ({mount})" if mount else "missing"
            message = f"the volume {path} was on ({baseline.volumes[path]}), and is now {place}"
            yield Notice("volume-not-mounted", message)


def _select_own(pods: Sequence[PodObject]) -> list[PodObject]:
    evicted = set(map(format_pod_name, drain_rules.select_pods_to_evict(pods)))
    return [pod for pod in pods if format_pod_name(pod) not in evicted]


def _name(pod: PodObject) -> str:
    """A DaemonSet may replace its Pod, and all static Pods have the same owner."""
    owner = get_workload(pod)
    return str(owner) if owner.kind == "DaemonSet" else f"Pod {format_pod_name(pod)}"


def _get_container_id(pod: PodObject) -> str:
    first, *_ = pod["status"].get("containerStatuses") or [{}]
    return first.get("containerID", "")[-8:]


def _read_mounts(cluster: ClusterContext, name: str, paths: Sequence[str]) -> dict[str, str]:
    """The entry of a path that does not exist is empty."""
    if not paths:
        return {}
    command = MOUNTS_COMMAND.format(shlex.join(paths))
    returns = cluster.minions().run_job(
        [name], READ_FUNCTION, [command], parse=lambda output: str(output).splitlines()
    )
    lines = [line for line in returns.get(name, ()) if line.startswith("mount:")]
    if len(lines) != len(paths):
        raise UnreachableError("its minion has not listed the mounts of its volumes", node=name)
    return {p: line.removeprefix("mount:").strip() for p, line in zip(paths, lines, strict=True)}
