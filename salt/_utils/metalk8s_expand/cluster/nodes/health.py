"""The rules about a node's Node object, Lease, system Pods and etcd member.

Each ``find_*_problems`` function returns messages for the operator, and none if the check passes.
A missing or unknown value counts as a problem. ``cluster/health/verification.py`` combines
them into the verdict on a node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url
from metalk8s_expand.cluster.nodes import manifest, roles
from metalk8s_expand.cluster.nodes.cordon import (
    awaits_pod_test,
    describe_external_cordon,
    is_cordoned,
    is_cordoned_by_deployment,
)
from metalk8s_expand.cluster.nodes.roles import ETCD, MASTER
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    Condition,
    ContainerStatus,
    JsonMapping,
    NodeObject,
    PodObject,
    get_labels,
    get_metadata,
    get_name,
    get_taints,
)
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    build_command,
    describe_node,
    to_notice,
)
from metalk8s_expand.platform.parsing.addresses import canonicalize
from metalk8s_expand.platform.parsing.schema import get_nested_string
from metalk8s_expand.platform.sanitize import sanitize

# The static Pods that each role runs.
STATIC_PODS: Mapping[str, tuple[str, ...]] = {
    MASTER: ("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    ETCD: ("etcd",),
}

STATIC_POD_MANIFEST = "/etc/kubernetes/manifests/{component}.yaml"
# Agents are the Pods that every node needs. This label identifies them.
NODE_DAEMON_LABEL = "k8s-app"
# On MetalK8s, they are the proxy to the API servers and the Pod network.
METALK8S_NODE_DAEMONS = ("apiserver-proxy", "calico-node")
# On clusters without MetalK8s, this project's states write the CNI configuration themselves, so a
# Node can be Ready while flannel is failing.
NODE_DAEMONS = (*METALK8S_NODE_DAEMONS, "flannel")
NETWORK_DAEMONS = ("calico-node", "flannel")
NODE_DAEMON_SELECTOR = f"{NODE_DAEMON_LABEL} in ({','.join(NODE_DAEMONS)})"
# What ends each condition that the kubelet sets when its host runs short. These come before other
# problems, because the kubelet then evicts and rejects Pods.
PRESSURE_ADVICE: Mapping[str, Text] = {
    "DiskPressure": Hint(
        "free space or inodes on the node: ",
        Command("df --output=target,pcent,ipcent /var/lib/kubelet /var/lib/containerd"),
    ),
    "PIDPressure": "stop the program that uses up the node's process IDs, or raise kernel.pid_max",
}
# A Node with one of these conditions stays Ready, but no new Pods are scheduled on it.
BLOCKING_CONDITIONS = {**PRESSURE_ADVICE, "NetworkUnavailable": "repair the node's network Pod"}
MAX_TESTED_NAMES = 20
# The kubelet's default Lease duration.
LEASE_DURATION_S = 40.0
# A kubelet renews its Lease four times per duration. It has missed a renewal if its Lease trails
# the newest one by more than this fraction of the duration, which is one and a half intervals.
MAX_DELAY_FRACTION = 0.375

# The exit code of a Go program that panics. etcd exits with 1 if its configuration is invalid.
PANIC_EXIT_CODE = 2

MAX_REASON_LENGTH = 500


class Heartbeat(NamedTuple):
    """The last renewal of a kubelet's Lease."""

    # The Lease's renewTime, exactly as the API returned it, and in seconds since the epoch.
    renewed: str
    seconds: float = 0.0
    duration: float = LEASE_DURATION_S


# By node name. A kubelet without a Lease has no entry.
Heartbeats = Mapping[str, Heartbeat]


def build_test_command(names: Sequence[str]) -> Command:
    """Return the command that runs the Pod test on these nodes, or on all if there are many."""
    selection = [",".join(names)] if 0 < len(names) <= MAX_TESTED_NAMES else []
    return build_command("health", *selection, probe=True)


def describe_untested(names: Sequence[str]) -> Notice:
    """Say what these checks leave untested, because it would take starting a Pod."""
    command = build_test_command(names)
    return to_notice(Hint("whether the nodes start new Pods; test it with ", command))


def is_deployed(node_obj: NodeObject) -> bool:
    """Return whether a kubelet has ever reported the status of this Node."""
    return bool(get_kubelet_version(node_obj))


def get_kubelet_version(node_obj: NodeObject) -> str:
    return get_nested_string(node_obj, "status", "nodeInfo", "kubeletVersion") or ""


def get_machine_id(node_obj: NodeObject) -> str:
    return get_nested_string(node_obj, "status", "nodeInfo", "machineID") or ""


def get_boot_id(node_obj: NodeObject) -> str:
    return get_nested_string(node_obj, "status", "nodeInfo", "bootID") or ""


def list_added_roles(node: NodeSpec, node_obj: NodeObject) -> tuple[str, ...]:
    """Return the declared core roles that a Node was deployed without."""
    if not is_deployed(node_obj) or manifest.is_self_registered(node_obj):
        return ()
    return roles.subtract_core_roles(node.roles, roles.parse_roles(get_labels(node_obj)))


def is_ready(obj: NodeObject | PodObject) -> bool:
    return _find_ready_condition(obj).get("status") == "True"


def list_ready_names(nodes: Iterable[NodeObject]) -> list[str]:
    return [get_name(node_obj) for node_obj in nodes if is_ready(node_obj)]


def find_node_problems(node: NodeSpec, node_obj: NodeObject | None) -> list[Notice]:
    """Check that the Node exists, is Ready, and has the declared roles, labels and taints.

    This is the part of the verdict that takes no further request, which is all that ``status``
    shows. Labels and taints that others have added are ignored.
    """
    if node_obj is None:
        return [describe_node("node-not-registered", node.name, "is not registered")]
    problems = find_ready_problems(node_obj)
    for change in manifest.find_drift(node, node_obj):
        if not change.path.startswith("metadata.annotations"):
            found, wanted = (
                "absent" if value is None else repr(value)
                for value in (change.found, change.wanted)
            )
            message = f"{change.path} is {found}, declared {wanted}"
            problems.append(Notice("node-drift", message, node.name, f"Node {node.name}: "))
    return problems


def find_ready_problems(node_obj: NodeObject | PodObject) -> list[Notice]:
    if is_ready(node_obj):
        return []
    message = f"is not Ready: {_explain_not_ready(node_obj)}"
    return [describe_node("node-not-ready", get_name(node_obj), message)]


def is_renewal(before: str, after: str) -> bool:
    """Return whether two readings of a renewTime prove that a kubelet runs. "" means no Lease.

    Any change counts, and the Lease's age does not, because the node's clock may be wrong.
    """
    return after not in ("", before)


def find_silent_kubelets(
    baseline: Heartbeats, current: Heartbeats, names: Iterable[str]
) -> dict[str, Notice]:
    """Return a problem for each node whose Lease has not been renewed since the baseline."""
    problems = {}
    for name in names:
        before, after = (each[name].renewed if name in each else "" for each in (baseline, current))
        if not after:
            message = "is not Ready: its kubelet has no Lease in kube-node-lease"
            problems[name] = describe_node("kubelet-lease-missing", name, message)
        elif not is_renewal(before, after):
            message = "is not Ready: its kubelet does not renew its Lease in kube-node-lease"
            problems[name] = describe_node(
                "kubelet-lease-stale", name, f"{message}, last at {after}"
            )
    return problems


def find_overdue(heartbeats: Heartbeats, names: Iterable[str]) -> set[str]:
    """Return the nodes whose kubelet has no Lease or has missed a renewal."""
    newest = _find_newest_renewal(heartbeats)
    return {
        name
        for name in names
        if not (last := heartbeats.get(name))
        or newest - last.seconds > last.duration * MAX_DELAY_FRACTION
    }


def find_stale(
    heartbeats: Heartbeats, names: Iterable[str], max_age_s: float, now: float
) -> set[str]:
    """Return the nodes that have a Lease, but have not renewed it for ``max_age_s``."""
    # The newest renewal may come from a host whose clock is fast.
    cutoff = min(now, _find_newest_renewal(heartbeats)) - max_age_s
    return {name for name in names if name in heartbeats and heartbeats[name].seconds < cutoff}


def _find_newest_renewal(heartbeats: Heartbeats) -> float:
    """Ages are measured from this, because the clocks of the master and the nodes may differ."""
    return max((heartbeat.seconds for heartbeat in heartbeats.values()), default=0.0)


def find_blocking_conditions(
    node_obj: NodeObject, advice: Mapping[str, Text] = BLOCKING_CONDITIONS
) -> list[Notice]:
    """Check for the conditions in ``advice``, which keep new Pods off the Node."""
    problems = []
    for condition in _get_conditions(node_obj):
        kind = condition.get("type", "")
        if kind in advice and condition.get("status") == "True":
            reason = sanitize(condition.get("message") or "no reason given")
            message = Hint(f"has {kind} and takes no Pods: {reason}; ", advice[kind])
            problems.append(describe_node("node-rejects-pods", get_name(node_obj), message))
    return problems


def find_pressure(node_obj: NodeObject) -> list[Notice]:
    return find_blocking_conditions(node_obj, PRESSURE_ADVICE)


def find_cordon_problems(
    node_obj: NodeObject, declared: bool = True, advice: Text | None = None
) -> list[Notice]:
    """Say who has cordoned the Node, if anyone, and what to run next.

    ``advice`` is that of an unfinished operation in which the node takes part.
    """
    if not is_cordoned(node_obj):
        return []
    name = get_name(node_obj)
    cordoned_by = describe_external_cordon(node_obj)
    hint: Text
    if advice:
        cordoned_by, hint = cordoned_by or "this project", advice
    elif cordoned_by is None and not declared and awaits_pod_test(node_obj):
        cordoned_by = "this project until it is verified"
        hint = Hint("repeat its add_node, or give it up: ", build_command("remove_node", name))
    elif cordoned_by is None and not declared:
        cordoned_by = "this project, for a run that has not finished"
        hint = Hint(
            "if that was its add_node, repeat it; otherwise, to keep the node: ",
            Command(f"kubectl uncordon {name}"),
        )
    elif cordoned_by is None:
        cordoned_by = "this project until its deployment has ended"
        hint = build_command("expand", name)
    elif is_cordoned_by_deployment(node_obj):
        prerequisite = "" if declared else "declare the node and "
        command = build_command("expand", name, redeploy=True)
        hint = Hint(f"if it has failed, {prerequisite}finish it with ", command)
    else:
        hint = Command(f"kubectl uncordon {name}")
    return [describe_node("node-cordoned", name, Hint(f"is cordoned by {cordoned_by}: ", hint))]


def find_out_of_service_problems(node_obj: NodeObject) -> list[Notice]:
    """Check for the out-of-service taint on a Ready Node, from which it evicts all Pods."""
    key, name = manifest.OUT_OF_SERVICE_TAINT.key, get_name(node_obj)
    if not is_ready(node_obj) or all(taint["key"] != key for taint in get_taints(node_obj)):
        return []
    command = Command(f"kubectl taint node {name} {key}-")
    message = Hint(f"is running, but has the taint {key}; to keep the node: ", command)
    return [describe_node("node-rejects-pods", name, message)]


def list_static_pod_components(node: NodeSpec) -> tuple[str, ...]:
    return tuple(component for role in node.roles for component in STATIC_PODS.get(role, ()))


def list_static_pod_manifests(node_roles: Iterable[str]) -> list[str]:
    return [
        STATIC_POD_MANIFEST.format(component=component)
        for role in node_roles
        for component in STATIC_PODS.get(role, ())
    ]


def find_unready_static_pods(node: NodeSpec, pods: Iterable[PodObject]) -> dict[str, list[Notice]]:
    """Return the problems of the node's static Pods that are missing or not Ready, by Pod name."""
    pods_by_name = {}
    for pod in pods:
        if get_metadata(pod).get("namespace", SYSTEM_NAMESPACE) == SYSTEM_NAMESPACE:
            pods_by_name[get_name(pod)] = pod
    unready = {}
    for component in list_static_pod_components(node):
        name = f"{component}-{node.name}"
        if name not in pods_by_name:
            unready[name] = [to_notice(f"Pod {SYSTEM_NAMESPACE}/{name} does not exist")]
        elif problems := find_pod_problems(f"Pod {name}", pods_by_name[name]):
            unready[name] = problems
    return unready


def find_agent_problems(pods: Iterable[PodObject]) -> list[Notice]:
    """Return a message for each agent among ``pods`` that is not Ready.

    A missing one is not reported, because which ones a node needs depends on how it was deployed.
    A terminating one is being replaced.
    """
    problems = []
    for pod in pods:
        if get_labels(pod).get(NODE_DAEMON_LABEL) in NODE_DAEMONS and not is_terminating(pod):
            spec = pod.get("spec") or {}
            subject = f"Pod {get_name(pod)} on {spec.get('nodeName')}"
            problems += find_pod_problems(subject, pod)
    return problems


def find_pod_problems(subject: str, pod: PodObject) -> list[Notice]:
    """Return a message that starts with ``subject`` unless the Pod is Ready."""
    if is_ready(pod):
        return []
    # The condition only lists the unready containers.
    reason = explain_containers(pod) or _explain_not_ready(pod)
    return [to_notice(f"{subject} is not Ready: {reason}")]


def count_replicas(deployment: JsonMapping) -> tuple[int, int]:
    """Return a Deployment's numbers of desired and available replicas."""
    spec = deployment.get("spec") or {}
    status = deployment.get("status") or {}
    return int(spec.get("replicas", 1)), status.get("availableReplicas") or 0


def find_endpoint_problems(address: str, slices: Sequence[JsonMapping]) -> list[Notice]:
    """Check that an address is a ready endpoint in the EndpointSlices of a Service."""
    address = canonicalize(address)
    ready = sorted(set(list_ready_addresses({"items": slices})))
    if address in ready:
        return []
    message = f"endpoints of the Service lack {address}: the ready addresses are "
    return [to_notice(message + (", ".join(ready) or "none"))]


def list_ready_addresses(endpoints: JsonMapping) -> Iterator[str]:
    """Yield the ready addresses of an EndpointSlice or a list of slices.

    As the EndpointSlice API specifies, an endpoint without a ready condition counts as ready.
    """
    for endpoint_slice in endpoints.get("items") or ():
        yield from list_ready_addresses(endpoint_slice)
    for endpoint in endpoints.get("endpoints") or ():
        conditions = endpoint.get("conditions") or {}
        if conditions.get("ready") is not False:
            yield from map(canonicalize, endpoint.get("addresses") or ())


def _get_conditions(obj: NodeObject | PodObject) -> Sequence[Condition]:
    status = obj.get("status")
    return (status.get("conditions") if status else None) or ()


def _find_ready_condition(obj: NodeObject | PodObject) -> Condition:
    return next((each for each in _get_conditions(obj) if each.get("type") == "Ready"), Condition())


def _explain_not_ready(obj: NodeObject | PodObject) -> str:
    ready = _find_ready_condition(obj)
    if not ready:
        return "it has never reported its status"
    details = [sanitize(text) for text in (ready.get("reason"), ready.get("message")) if text]
    return f"{sanitize(ready.get('status'))}, {': '.join(details) or 'no reason given'}"


def find_member(node: NodeSpec, members: Sequence[Member] | None) -> Member | None:
    """Return the etcd member at the node's address."""
    return find_by_peer_url(members or (), etcd_members.format_peer_url(node.address))


def explain_broken_member(
    member: Member, node: NodeSpec, list_pods: Callable[[str], Iterable[PodObject]]
) -> Notice | None:
    """Return why a node's member cannot recover, with the commands that replace it, or None."""
    if member.healthy is True:
        return None
    subject = f"the etcd member of {node.name}, {member.display_name},"
    alternative: Text = ""
    if etcd_members.format_peer_url(node.address) not in member.peer_urls:
        cause = (
            f"{subject} is not at {node.address}, the declared address: if the host has moved to"
            " that address, replace the member: "
        )
        # ``replace_node`` takes no node settings as arguments.
        if not node.arguments:
            preview = build_command("replace_node", node.name, dry_run=True)
            alternative = Hint("; if that is a new host, plan the replacement: ", preview)
    elif member.responder_id not in (None, member.id):
        cause = (
            f"the etcd at the address of {node.name} has the data of another etcd member"
            f" ({member.responder_id or 0:x}), not that of {member.display_name}. Correct the"
            " address or the disk of the host, or replace the member: "
        )
    elif any(
        _has_panicked(container)
        for pod in list_pods(node.name)
        if get_name(pod) == f"etcd-{node.name}"
        for container in (pod.get("status") or {}).get("containerStatuses") or ()
    ):
        cause = (
            f"{subject} panics at each start: its data is damaged, or older than what it has"
            " acknowledged, as after the rollback of a VM to a snapshot. Replace the member: "
        )
    else:
        return None
    return to_notice(Hint(cause, node.replace_commands(), alternative))


def _has_panicked(container: ContainerStatus) -> bool:
    """The Pod of a host that is off keeps its last reported state, usually ``running``."""
    state = container.get("state") or {}
    if "running" in state or not container.get("restartCount"):
        return False
    last_state = container.get("lastState") or {}
    terminated = state.get("terminated") or last_state.get("terminated") or {}
    return terminated.get("exitCode") == PANIC_EXIT_CODE


def find_member_problems(
    node: NodeSpec, members: Sequence[Member], check_cluster_id: bool = True
) -> list[Notice]:
    """Check that an etcd node's member is a healthy, up-to-date voter in the same cluster."""
    if not node.is_etcd:
        return []
    if not node.address:
        return [to_notice(f"the address of {node.name} is unknown, and with it its etcd member")]
    member = find_member(node, members)
    if member is None:
        url = etcd_members.format_peer_url(node.address)
        return [to_notice(f"etcd has no member at {url}, the address of {node.name}")]
    problems = quorum.find_identity_problems(members) if check_cluster_id else []
    if member.learner:
        problems.append(to_notice(f"etcd member {member.display_name} is still a learner"))
    return problems + quorum.find_readiness_problems(members, member)


def explain_containers(pod: PodObject) -> str:
    """Return what holds up the Pod's containers, or "". Unlike events, this never expires."""
    # A container that runs may only be waiting for one that has failed.
    return explain_failure(pod) or _explain_first(pod, _explain_delay)


def explain_failure(pod: PodObject) -> str:
    """Like ``explain_containers``, but return "" if they are only slow."""
    return _explain_first(pod, _explain_failure)


def list_containers(pod: PodObject) -> list[ContainerStatus]:
    status = pod.get("status") or {}
    return [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]


def _explain_first(pod: PodObject, explain: Callable[[ContainerStatus], str]) -> str:
    for container in list_containers(pod):
        if not container.get("ready") and (reason := explain(container)):
            return sanitize(f"container {container.get('name')} {reason}", MAX_REASON_LENGTH)
    return ""


def _explain_failure(container: ContainerStatus) -> str:
    state = container.get("state") or {}
    waiting = state.get("waiting") or {}
    is_looping = waiting.get("reason") == "CrashLoopBackOff"
    ended = ((container.get("lastState") or {}) if is_looping else state).get("terminated") or {}
    if ended.get("reason") == "StartError":
        return f"does not start: StartError: {ended.get('message')}"
    if ended and (is_looping or ended.get("exitCode")):
        # Any other termination message is the program's own output, which may quote a secret.
        outcome = f"with code {ended.get('exitCode')} ({ended.get('reason') or 'no reason given'})"
        return (
            f"is in CrashLoopBackOff, and last exited {outcome}"
            if is_looping
            else f"exited {outcome}"
        )
    if waiting.get("reason") == "PostStartHookError":
        return "does not start: its postStart hook has failed"
    if waiting.get("message"):
        return f"does not start: {waiting.get('reason')}: {waiting['message']}"
    return ""


def _explain_delay(container: ContainerStatus) -> str:
    state = container.get("state") or {}
    if "running" in state:
        return "is running, but is not ready"
    if reason := (state.get("waiting") or {}).get("reason"):
        return f"has not started: {reason}"
    return ""
