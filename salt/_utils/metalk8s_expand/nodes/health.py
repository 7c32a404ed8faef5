"""Check the health of a deployed node in the answers of the Kubernetes API and etcd. No I/O.

Each ``*_problems`` function returns sentences, none if the check passes. An absent or unknown
value is a problem.

A kubelet renews its Lease four times in the duration of the Lease, which tells whether a Node's
Ready condition is fresh. Times of the Leases are compared with each other: the clocks of the
master and of a node may differ.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject, PodObject
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes import manifest, pod_network
from metalk8s_expand.nodes.cordon import (
    describe_external_cordon,
    is_cordoned,
    is_cordoned_by_deployment,
)
from metalk8s_expand.nodes.roles import ETCD, MASTER
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.parsing.addresses import canonicalize
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]


NAMESPACE = "kube-system"
STATIC_PODS: Mapping[str, tuple[str, ...]] = {
    MASTER: ("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    ETCD: ("etcd",),
}

# On each node of MetalK8s one Pod of these runs: the proxy to the API servers, and the Pod network.
AGENT_LABEL = "k8s-app"
METALK8S_AGENTS = ("apiserver-proxy", "calico-node")
# This project's deployment writes the configuration of its Pod network itself, so a Node is Ready
# while flannel fails.
AGENTS = (*METALK8S_AGENTS, "flannel")
AGENT_SELECTOR = f"{AGENT_LABEL} in ({','.join(AGENTS)})"
# A Node with one of these conditions stays Ready, and gets no new Pod.
NO_PODS = ("DiskPressure", "PIDPressure", "NetworkUnavailable")
# What only a new Pod shows.
UNTESTED = (
    "whether the nodes start new Pods; test it on workers with"
    f" {format_command('expand', probe=True)}"
)


def find_node_problems(node: NodeSpec, observed: NodeObject | None) -> list[str]:
    """Return problems unless the Node is Ready and has the declared roles, labels and taints.

    Only the labels and taints that this project owns are compared.
    """
    if observed is None:
        return [f"Node {node.name} is not registered"]
    return find_ready_problems(observed) + [
        f"Node {node.name}: {change.path} is {_shown(change.found)},"
        f" declared {_shown(change.wanted)}"
        for change in manifest.find_drift(node, observed)
        if not change.path.startswith("metadata.annotations")
    ]


def find_ready_problems(observed: NodeObject | PodObject) -> list[str]:
    """Return a problem unless the Node's Ready condition is True."""
    return _condition_problems(f"Node {get_name(observed)}", observed)


def find_admission_problems(observed: NodeObject) -> list[str]:
    """Return a problem for each condition of the Node that keeps new Pods away or cuts them off."""
    return pod_network.find_problems(observed) + [
        f"Node {get_name(observed)} has {condition['type']} and takes no Pods:"
        f" {sanitize(condition.get('message') or 'no reason given')}"
        for condition in (observed.get("status") or {}).get("conditions") or ()
        if condition.get("type") in NO_PODS and condition.get("status") == "True"
    ]


def observe_pod_network(nodes: Iterable[NodeObject]) -> pod_network.PodNetwork | None:
    """Return the state of the Pod network between the Ready ones of these Nodes, if monitored."""
    return pod_network.observe(node for node in nodes if not find_ready_problems(node))


def find_cordon_problems(observed: NodeObject, declared: bool = True) -> list[str]:
    """Return a problem if the Node is cordoned, with who cordoned it and the command that helps.

    This project cordons a node that is not declared to remove it, or to add it by arguments.
    """
    if not is_cordoned(observed):
        return []
    name, other = get_name(observed), describe_external_cordon(observed)
    if not other and not declared:
        remedy = (
            f"repeat its add_node, or {format_command('remove_node', name)}, or to keep the node:"
            f" kubectl uncordon {name}"
        )
        other = "this project until its addition or removal has ended"
    elif not other:
        remedy = format_command("expand", name)
        other = "this project until its deployment has succeeded"
    elif is_cordoned_by_deployment(observed):
        first = "" if declared else "declare the node and "
        command = format_command("expand", name, redeploy=True)
        remedy = f"if it has failed, {first}finish it with {command}"
    else:
        remedy = f"kubectl uncordon {name}"
    return [f"Node {name} is cordoned by {other}: {remedy}"]


def list_static_pod_components(node: NodeSpec) -> tuple[str, ...]:
    return tuple(pod for role in node.roles for pod in STATIC_PODS.get(role, ()))


def find_unready_static_pods(node: NodeSpec, pods: Iterable[PodObject]) -> dict[str, list[str]]:
    """Return the problems of each static Pod of the node's roles that is not Ready, by its name."""
    pods_by_name = {
        get_name(pod): pod
        for pod in pods
        if (pod.get("metadata") or {}).get("namespace", NAMESPACE) == NAMESPACE
    }
    down = {}
    for component in list_static_pod_components(node):
        name = f"{component}-{node.name}"
        if name not in pods_by_name:
            down[name] = [f"Pod {NAMESPACE}/{name} does not exist"]
        elif found := _condition_problems(f"Pod {name}", pods_by_name[name]):
            down[name] = found
    return down


def find_agent_problems(pods: Iterable[PodObject]) -> list[str]:
    """Return a problem for each Pod of the agents that is not Ready.

    A node without such a Pod has no problem here: which agents it needs depends on its
    deployment. A Pod that a newer one replaces does not count.
    """
    problems = []
    for pod in pods:
        metadata = pod.get("metadata") or {}
        agent = (metadata.get("labels") or {}).get(AGENT_LABEL)
        if agent in AGENTS and not metadata.get("deletionTimestamp"):
            place = (pod.get("spec") or {}).get("nodeName")
            problems += _condition_problems(f"Pod {get_name(pod)} on {place}", pod)
    return problems


def find_deployment_problems(deployment: Object | None, minimum: int = 1) -> list[str]:
    """Return a problem unless all replicas, and at least ``minimum``, are available."""
    if deployment is None:
        return ["the Deployment does not exist"]
    spec, status = deployment.get("spec") or {}, deployment.get("status") or {}
    wanted = max(minimum, spec.get("replicas", 1))
    available = status.get("availableReplicas") or 0
    if available >= wanted:
        return []
    return [f"Deployment {get_name(deployment)}: {available} of {wanted} replicas available"]


def find_endpoint_problems(wanted: Sequence[str], endpoints: Object | None) -> list[str]:
    """Return a problem for each address that is not ready.

    ``endpoints`` is an Endpoints, an EndpointSlice or a list of slices.
    """
    ready = set(list_ready_addresses(endpoints or {}))
    title = get_name(endpoints or {}) or "of the Service"
    shown = ", ".join(sorted(ready)) or "none"
    return [
        f"endpoints {title} lack {address}: the ready addresses are {shown}"
        for address in map(canonicalize, wanted)
        if address not in ready
    ]


def list_ready_addresses(endpoints: Object) -> Iterator[str]:
    """Yield the ready addresses.

    An absent ready condition in a slice counts as ready, as Kubernetes defines it.
    """
    for item in endpoints.get("items") or ():
        yield from list_ready_addresses(item)
    for subset in endpoints.get("subsets") or ():
        yield from (canonicalize(address["ip"]) for address in subset.get("addresses") or ())
    for endpoint in endpoints.get("endpoints") or ():
        if (endpoint.get("conditions") or {}).get("ready") is not False:
            yield from map(canonicalize, endpoint.get("addresses") or ())


def _condition_problems(title: str, observed: NodeObject | PodObject) -> list[str]:
    conditions = (observed.get("status") or {}).get("conditions") or ()
    ready = next((condition for condition in conditions if condition.get("type") == "Ready"), None)
    if ready is None:
        return [f"{title} is not Ready: it has never reported its status"]
    if ready.get("status") == "True":
        return []
    reasons = [sanitize(ready[key]) for key in ("reason", "message") if ready.get(key)]
    reason = ": ".join(reasons) or "no reason given"
    return [f"{title} is not Ready: {sanitize(ready.get('status'))}, {reason}"]


def _shown(value: str | None) -> str:
    return "absent" if value is None else repr(value)


def is_deployed(observed: NodeObject) -> bool:
    """Return whether a kubelet has ever reported the status of this Node."""
    info = (observed.get("status") or {}).get("nodeInfo") or {}
    return bool(info.get("kubeletVersion"))
