"""Rules about a single Node or Pod. ``cluster/health/verification.py`` combines them.

Each ``find_*`` function returns messages for the operator, and none if the check passes. A missing
or unknown value counts as a problem.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.nodes import cordon, manifest, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.platform.kubernetes.objects import (
    Condition,
    ContainerStatus,
    JsonMapping,
    NodeObject,
    PodObject,
    get_labels,
    get_name,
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

STATIC_PODS: Mapping[str, tuple[str, ...]] = {
    roles.MASTER: ("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    roles.ETCD: ("etcd",),
}
STATIC_POD_MANIFEST = "/etc/kubernetes/manifests/{component}.yaml"
# Agents are the Pods that every node needs: its API proxy and its network Pod. The standalone
# states write the CNI configuration themselves, so a Node can be Ready while flannel is failing.
NODE_DAEMON_LABEL = "k8s-app"
METALK8S_NODE_DAEMONS = ("apiserver-proxy", "calico-node")
NODE_DAEMONS = (*METALK8S_NODE_DAEMONS, "flannel")
NETWORK_DAEMONS = ("calico-node", "flannel")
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
# The exit code of a Go program that panics. etcd exits with 1 if its configuration is invalid.
PANIC_EXIT_CODE = 2
MAX_REASON_LENGTH = 500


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


def get_conditions(obj: NodeObject | PodObject) -> dict[str, Condition]:
    status = obj.get("status")
    conditions = (status.get("conditions") if status else None) or ()
    return {condition.get("type", ""): condition for condition in conditions}


def is_ready(obj: NodeObject | PodObject) -> bool:
    return get_conditions(obj).get("Ready", {}).get("status") == "True"


def list_ready_names(nodes: Iterable[NodeObject]) -> list[str]:
    return [get_name(node_obj) for node_obj in nodes if is_ready(node_obj)]


def find_ready_problems(node_obj: NodeObject | PodObject) -> list[Notice]:
    if is_ready(node_obj):
        return []
    message = f"is not Ready: {_explain_not_ready(node_obj)}"
    return [describe_node("node-not-ready", get_name(node_obj), message)]


def _explain_not_ready(obj: NodeObject | PodObject) -> str:
    ready = get_conditions(obj).get("Ready")
    if not ready:
        return "it has never reported its status"
    details = [sanitize(text) for text in (ready.get("reason"), ready.get("message")) if text]
    return f"{sanitize(ready.get('status'))}, {': '.join(details) or 'no reason given'}"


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


def find_pressure(node_obj: NodeObject) -> list[Notice]:
    return find_blocking_conditions(node_obj, PRESSURE_ADVICE)


def find_blocking_conditions(
    node_obj: NodeObject, advice: Mapping[str, Text] = BLOCKING_CONDITIONS
) -> list[Notice]:
    problems = []
    for kind, condition in get_conditions(node_obj).items():
        if kind in advice and condition.get("status") == "True":
            reason = sanitize(condition.get("message") or "no reason given")
            message = Hint(f"has {kind} and takes no Pods: {reason}; ", advice[kind])
            problems.append(describe_node("node-rejects-pods", get_name(node_obj), message))
    return problems


def find_cordon_problems(
    node_obj: NodeObject, declared: bool = True, advice: Text | None = None
) -> list[Notice]:
    """Say who has cordoned the Node, and what to run: ``advice``, if an operation is unfinished."""
    if not cordon.is_cordoned(node_obj):
        return []
    owner = cordon.describe_external_cordon(node_obj) or "this project"
    message = Hint(f"is cordoned by {owner}: ", advice or _suggest_uncordon(node_obj, declared))
    return [describe_node("node-cordoned", get_name(node_obj), message)]


def _suggest_uncordon(node_obj: NodeObject, declared: bool) -> Text:
    name = get_name(node_obj)
    uncordon = Command(f"kubectl uncordon {name}")
    if not cordon.is_cordoned_by_deployment(node_obj):
        return uncordon
    if not cordon.is_cordoned_by_us(node_obj):
        condition = "if it has failed, " + ("" if declared else "declare the node and ")
        return Hint(condition, "finish it with ", build_command("expand", name, redeploy=True))
    if declared:
        return Hint("finish its deployment with ", build_command("expand", name))
    if cordon.awaits_pod_test(node_obj):
        return Hint("repeat its add_node, or give it up: ", build_command("remove_node", name))
    return Hint("if its add_node has not finished, repeat it; otherwise: ", uncordon)


def build_test_command(names: Sequence[str]) -> Command:
    """Return the command that runs the Pod test on these nodes, or on all if there are many."""
    selection = [",".join(names)] if 0 < len(names) <= MAX_TESTED_NAMES else []
    return build_command("health", *selection, probe=True)


def describe_untested(names: Sequence[str]) -> Notice:
    """Say what these checks leave untested, because it would take starting a Pod."""
    command = build_test_command(names)
    return to_notice(Hint("whether the nodes start new Pods; test it with ", command))


def list_static_pods(node_roles: Iterable[str]) -> list[str]:
    return [component for role in node_roles for component in STATIC_PODS.get(role, ())]


def list_static_pod_manifests(node_roles: Iterable[str]) -> list[str]:
    return [STATIC_POD_MANIFEST.format(component=each) for each in list_static_pods(node_roles)]


def find_agent_problems(pods: Iterable[PodObject]) -> list[Notice]:
    """Return a message for each agent among ``pods`` that is neither Ready nor being replaced.

    A missing one is not reported, because which ones a node needs depends on how it was deployed.
    """
    problems = []
    for pod in pods:
        if get_labels(pod).get(NODE_DAEMON_LABEL) in NODE_DAEMONS and not is_terminating(pod):
            node = get_nested_string(pod, "spec", "nodeName")
            problems += find_pod_problems(f"Pod {get_name(pod)} on {node}", pod)
    return problems


def find_pod_problems(subject: str, pod: PodObject) -> list[Notice]:
    """Return a message that starts with ``subject`` unless the Pod is Ready."""
    if is_ready(pod):
        return []
    # The condition only lists the unready containers.
    reason = explain_containers(pod) or _explain_not_ready(pod)
    return [to_notice(f"{subject} is not Ready: {reason}")]


def list_containers(pod: PodObject) -> list[ContainerStatus]:
    status = pod.get("status") or {}
    return [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]


def explain_containers(pod: PodObject) -> str:
    """Return what holds up the Pod's containers, or "". Unlike events, this never expires."""
    # A container that runs may only be waiting for one that has failed.
    return explain_failure(pod) or _explain_first(pod, _explain_delay)


def explain_failure(pod: PodObject) -> str:
    """Like ``explain_containers``, but return "" if they are only slow."""
    return _explain_first(pod, _explain_failure)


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
    # Any other termination message, like that of a hook, is output that may quote a secret.
    if ended and (is_looping or ended.get("exitCode")):
        event = "is in CrashLoopBackOff, and last exited" if is_looping else "exited"
        reason = ended.get("reason") or "no reason given"
        return f"{event} with code {ended.get('exitCode')} ({reason})"
    if waiting.get("reason") == "PostStartHookError":
        return "does not start: its postStart hook has failed"
    if waiting.get("message"):
        return f"does not start: {waiting.get('reason')}: {waiting['message']}"
    return ""


def _explain_delay(container: ContainerStatus) -> str:
    state = container.get("state") or {}
    if "running" in state:
        return "is running, but is not ready"
    reason = (state.get("waiting") or {}).get("reason")
    return f"has not started: {reason}" if reason else ""


def count_replicas(deployment: JsonMapping) -> tuple[int, int]:
    """Return a Deployment's numbers of desired and available replicas."""
    spec = deployment.get("spec") or {}
    status = deployment.get("status") or {}
    return int(spec.get("replicas", 1)), status.get("availableReplicas") or 0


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


def find_member(node: NodeSpec, members: Sequence[Member] | None) -> Member | None:
    """Return the etcd member at the node's address."""
    return find_by_peer_url(members or (), format_peer_url(node.address))
