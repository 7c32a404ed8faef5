"""Record what works on a node before its reboot, and compare the node with that afterwards."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts.boots import READ_FUNCTION
from metalk8s_expand.cluster.nodes.cordon import describe_external_cordon
from metalk8s_expand.cluster.workloads import drain_rules, loss_rules, owners
from metalk8s_expand.cluster.workloads.drain_rules import format_pod_name, get_workload
from metalk8s_expand.cluster.workloads.placement import matches_any_term
from metalk8s_expand.cluster.workloads.readiness import has_stayed_up, was_up
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject, get_name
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


def read_baseline(
    run: RunContext, node: NodeObject, volumes: Sequence[loss_rules.PersistentVolumeObject]
) -> NodeBaseline:
    """``volumes`` are those of the whole cluster. One without a Pod may get one at any time."""
    cluster, now = run.cluster, run.clock.now()
    pods = cluster.kube.list_node_pods(get_name(node))
    paths = {
        (each["spec"].get("local") or each["spec"]["hostPath"])["path"]
        for each in filter(loss_rules.is_on_local_disk, volumes)
        if not (terms := loss_rules.get_affinity_terms(each)) or matches_any_term(node, terms)
    }
    evicted = drain_rules.select_pods_to_evict(pods)
    for pod in filter(loss_rules.is_at_risk, evicted):
        mounted = pod["spec"].get("volumes") or ()
        paths |= {v["hostPath"]["path"] for v in mounted if loss_rules.writes_to_host(pod, v)}
    mounts = _read_mounts(cluster, get_name(node), sorted(paths))
    return NodeBaseline(
        {
            _name(pod): _get_container_id(pod)
            for pod in pods
            if pod not in evicted and was_up(pod, now)
        },
        # A boot empties a tmpfs in any case.
        {path: mount for path, mount in mounts.items() if mount and "tmpfs" not in mount.split()},
        cordoned_by=describe_external_cordon(cluster.kube.node(get_name(node)) or {}),
    )


def find_regressions(
    run: RunContext, name: str, baseline: NodeBaseline, is_rebooted: bool
) -> Iterator[Notice]:
    cluster, now = run.cluster, run.clock.now()
    pods = cluster.kube.list_node_pods(name)
    for subject, old_id in baseline.pods.items():
        own = [pod for pod in pods if _name(pod) == subject]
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
