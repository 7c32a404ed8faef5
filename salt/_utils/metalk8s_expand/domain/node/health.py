"""Check the health of a deployed node in the answers of the Kubernetes API and etcd. No I/O.

Each ``*_problems`` function returns sentences, none if the check passes. An absent or unknown
value is a problem.

A kubelet renews its Lease four times in the duration of the Lease, which tells whether a Node's
Ready condition is fresh. Times of the Leases are compared with each other: the clocks of the
master and of a node may differ.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.domain import quorum
from metalk8s_expand.domain.node import manifest, pod_network
from metalk8s_expand.domain.node.roles import ETCD, MASTER
from metalk8s_expand.domain.node.spec import Node, name_of
from metalk8s_expand.domain.parsing.addresses import canonical
from metalk8s_expand.errors import command_line, foreign

Object = Mapping[str, Any]

NAMESPACE = "kube-system"
STATIC_PODS: Mapping[str, tuple[str, ...]] = {
    MASTER: ("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    ETCD: ("etcd",),
}

# The exit code of a Go program that panics. etcd ends with 1 if its configuration is wrong.
PANIC = 2

# On each node of MetalK8s one Pod of these runs: the proxy to the API servers, and the Pod network.
AGENT_LABEL = "k8s-app"
AGENTS_OF_METALK8S = ("apiserver-proxy", "calico-node")
# This project's deployment writes the configuration of its Pod network itself, so a Node is Ready
# while flannel fails.
AGENTS = (*AGENTS_OF_METALK8S, "flannel")
AGENT_SELECTOR = f"{AGENT_LABEL} in ({','.join(AGENTS)})"
# A Node with one of these conditions stays Ready, and gets no new Pod.
NO_PODS = ("DiskPressure", "PIDPressure", "NetworkUnavailable")
# What only a new Pod shows.
UNTESTED = (
    "whether the nodes start new Pods; test it on workers with"
    f" {command_line('expand', probe=True)}"
)
# A kubelet that is this part of the duration behind the newest Lease has missed a renewal.
MISSED = 0.375


def node_problems(node: Node, observed: Object | None) -> list[str]:
    """Return problems unless the Node is Ready and has the declared roles, labels and taints.

    Only the labels and taints that this project owns are compared.
    """
    if observed is None:
        return [f"Node {node.name} is not registered"]
    return ready_problems(observed) + [
        f"Node {node.name}: {change.path} is {_shown(change.found)},"
        f" declared {_shown(change.wanted)}"
        for change in manifest.drift(node, observed)
        if not change.path.startswith("metadata.annotations")
    ]


def ready_problems(observed: Object) -> list[str]:
    """Return a problem unless the Node's Ready condition is True."""
    return _condition_problems(f"Node {name_of(observed)}", observed)


def admission_problems(observed: Object) -> list[str]:
    """Return a problem for each condition of the Node that keeps new Pods away or cuts them off."""
    return pod_network.find_problems(observed) + [
        f"Node {name_of(observed)} has {condition['type']} and takes no Pods:"
        f" {foreign(condition.get('message') or 'no reason given')}"
        for condition in (observed.get("status") or {}).get("conditions") or ()
        if condition.get("type") in NO_PODS and condition.get("status") == "True"
    ]


def observe_pod_network(nodes: Iterable[Object]) -> pod_network.PodNetwork | None:
    """Return the state of the Pod network between the Ready ones of these Nodes, if monitored."""
    return pod_network.observe(node for node in nodes if not ready_problems(node))


def internal_ips(observed: Object) -> list[str]:
    """Return the InternalIPs that the Node's kubelet reports, the primary one first."""
    reported = (observed.get("status") or {}).get("addresses") or ()
    return [
        canonical(foreign(entry.get("address", "")))
        for entry in reported
        if entry.get("type") == "InternalIP"
    ]


def internal_ip(observed: Object) -> str:
    """Return the primary InternalIP of the Node; empty until its kubelet reports one."""
    return next(iter(internal_ips(observed)), "")


def node_addresses(declared: Mapping[str, Node], nodes: Iterable[Object]) -> dict[str, list[str]]:
    """Return the addresses of each node: the declared one or an empty text, then the reported ones.

    ``quorum.member_of`` finds the etcd member of a node with them.
    """
    known = {name: [node.address] for name, node in declared.items()}
    for item in nodes:
        known.setdefault(name_of(item), [""]).extend(internal_ips(item))
    return known


def cordon_problems(observed: Object, declared: bool = True) -> list[str]:
    """Return a problem if the Node is cordoned, with who cordoned it and the command that helps.

    This project cordons a node that is not declared to remove it, or to add it by arguments.
    """
    if not manifest.is_cordoned(observed):
        return []
    name, other = name_of(observed), manifest.foreign_cordon(observed)
    if not other and not declared:
        remedy = (
            f"repeat its add_node, or {command_line('remove_node', name)}, or to keep the node:"
            f" kubectl uncordon {name}"
        )
        other = "this project until its addition or removal has ended"
    elif not other:
        remedy = command_line("expand", name)
        other = "this project until its deployment has succeeded"
    elif manifest.is_cordoned_by_deployment(observed):
        first = "" if declared else "declare the node and "
        command = command_line("expand", name, redeploy=True)
        remedy = f"if it has failed, {first}finish it with {command}"
    else:
        remedy = f"kubectl uncordon {name}"
    return [f"Node {name} is cordoned by {other}: {remedy}"]


def static_pod_components(node: Node) -> tuple[str, ...]:
    return tuple(pod for role in node.roles for pod in STATIC_PODS.get(role, ()))


def static_pods_down(node: Node, pods: Iterable[Object]) -> dict[str, list[str]]:
    """Return the problems of each static Pod of the node's roles that is not Ready, by its name."""
    pods_by_name = {
        name_of(pod): pod
        for pod in pods
        if (pod.get("metadata") or {}).get("namespace", NAMESPACE) == NAMESPACE
    }
    down = {}
    for component in static_pod_components(node):
        name = f"{component}-{node.name}"
        if name not in pods_by_name:
            down[name] = [f"Pod {NAMESPACE}/{name} does not exist"]
        elif found := _condition_problems(f"Pod {name}", pods_by_name[name]):
            down[name] = found
    return down


def moved_problem(member: quorum.Member, node: Node) -> str:
    """Return why a node with another address needs a new member, and the commands for that."""
    return (
        f"the etcd member of {node.name}, {member.title}, is not at {node.address}, the declared"
        " address: if the host has got this address, replace the member:"
        f" {node.replace_commands()}"
    )


def data_problem(member: quorum.Member, node: Node) -> str:
    """Return why a member whose process has the data of another one needs a replacement."""
    return (
        f"the etcd at the address of {node.name} has the data of another etcd member"
        f" ({member.answered_by or 0:x}), not that of {member.title}. Correct the address or the"
        f" disk of the host, or replace the member: {node.replace_commands()}"
    )


def panic_problem(member: quorum.Member, node: Node) -> str:
    """Return why a member that panics at its start needs a replacement, and the commands for it."""
    return (
        f"the etcd member of {node.name}, {member.title}, panics at each start: its data is"
        " damaged, or older than what it has acknowledged, as after the rollback of a VM to a"
        f" snapshot. Replace the member: {node.replace_commands()}"
    )


def has_panicked(pods: Iterable[Object], name: str) -> bool:
    """Return whether the etcd of a node panicked when it ran last, and does not run now.

    The Pod of a host that is off shows the state of its last report, which is mostly ``running``.
    """
    for pod in pods:
        if name_of(pod) != f"etcd-{name}":
            continue
        for container in (pod.get("status") or {}).get("containerStatuses") or ():
            now, before = container.get("state") or {}, container.get("lastState") or {}
            end = now.get("terminated") or before.get("terminated") or {}
            if (
                "running" not in now
                and container.get("restartCount")
                and end.get("exitCode") == PANIC
            ):
                return True
    return False


def agent_problems(pods: Iterable[Object]) -> list[str]:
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
            problems += _condition_problems(f"Pod {name_of(pod)} on {place}", pod)
    return problems


def deployment_problems(deployment: Object | None, minimum: int = 1) -> list[str]:
    """Return a problem unless all replicas, and at least ``minimum``, are available."""
    if deployment is None:
        return ["the Deployment does not exist"]
    spec, status = deployment.get("spec") or {}, deployment.get("status") or {}
    wanted = max(minimum, spec.get("replicas", 1))
    available = status.get("availableReplicas") or 0
    if available >= wanted:
        return []
    return [f"Deployment {name_of(deployment)}: {available} of {wanted} replicas available"]


def endpoint_problems(wanted: Sequence[str], endpoints: Object | None) -> list[str]:
    """Return a problem for each address that is not ready.

    ``endpoints`` is an Endpoints, an EndpointSlice or a list of slices.
    """
    ready = set(ready_addresses(endpoints or {}))
    title = name_of(endpoints or {}) or "of the Service"
    shown = ", ".join(sorted(ready)) or "none"
    return [
        f"endpoints {title} lack {address}: the ready addresses are {shown}"
        for address in map(canonical, wanted)
        if address not in ready
    ]


def ready_addresses(endpoints: Object) -> Iterator[str]:
    """Yield the ready addresses.

    An absent ready condition in a slice counts as ready, as Kubernetes defines it.
    """
    for item in endpoints.get("items") or ():
        yield from ready_addresses(item)
    for subset in endpoints.get("subsets") or ():
        yield from (canonical(address["ip"]) for address in subset.get("addresses") or ())
    for endpoint in endpoints.get("endpoints") or ():
        if (endpoint.get("conditions") or {}).get("ready") is not False:
            yield from map(canonical, endpoint.get("addresses") or ())


def member_problems(node: Node, members: Sequence[quorum.Member]) -> list[str]:
    """Return problems unless the etcd member of an etcd node is ready.

    It must be a started, healthy and up-to-date voter of the one cluster. Alarms concern the
    cluster as a whole: see ``quorum.alarm_problems``.
    """
    if not node.is_etcd:
        return []
    if not node.address:
        return [f"the address of {node.name} is unknown, and with it its etcd member"]
    url = quorum.peer_url(node.address)
    member = quorum.member_at(members, url)
    if member is None:
        return [f"etcd has no member at {url}, the address of {node.name}"]
    learner = [f"etcd member {member.title} is still a learner"] if member.learner else []
    return [
        *quorum.identity_problems(members),
        *learner,
        *quorum.readiness_problems(members, member),
    ]


def _condition_problems(title: str, observed: Object) -> list[str]:
    conditions = (observed.get("status") or {}).get("conditions") or ()
    ready = next((condition for condition in conditions if condition.get("type") == "Ready"), None)
    if ready is None:
        return [f"{title} is not Ready: it has never reported its status"]
    if ready.get("status") == "True":
        return []
    reasons = [foreign(ready[key]) for key in ("reason", "message") if ready.get(key)]
    reason = ": ".join(reasons) or "no reason given"
    return [f"{title} is not Ready: {foreign(ready.get('status'))}, {reason}"]


def _shown(value: str | None) -> str:
    return "absent" if value is None else repr(value)


def is_deployed(observed: Object) -> bool:
    """Return whether a kubelet has ever reported the status of this Node."""
    info = (observed.get("status") or {}).get("nodeInfo") or {}
    return bool(info.get("kubeletVersion"))


@dataclass(frozen=True)
class Heartbeat:
    """The last renewal of a kubelet's Lease.

    ``renewed`` is the time as the API has it, ``seconds`` the same since the epoch. ``duration`` is
    that of the Lease, in seconds.
    """

    renewed: str
    seconds: float
    duration: float


Heartbeats = Mapping[str, Heartbeat]


def remembered(name: str, renewed: str) -> Heartbeats:
    """Return the heartbeat of one kubelet from its remembered time, which is empty if it had none.

    Only its time can be compared.
    """
    return {name: Heartbeat(renewed, 0.0, 0.0)} if renewed else {}


def late(beats: Heartbeats, names: Iterable[str]) -> set[str]:
    """Return the nodes whose kubelet has no Lease, or has missed a renewal."""
    newest = max((beat.seconds for beat in beats.values()), default=0.0)
    return {
        name
        for name in names
        if name not in beats or newest - beats[name].seconds > beats[name].duration * MISSED
    }


def silent_longer(beats: Heartbeats, names: Iterable[str], seconds: float, now: float) -> set[str]:
    """Return the nodes whose kubelet has a Lease that is this far behind the newest one.

    The newest counts up to ``now``, the time of the master: the clock of one host may be ahead.
    """
    newest = min(now, max((beat.seconds for beat in beats.values()), default=0.0))
    return {name for name in names if name in beats and newest - beats[name].seconds > seconds}


def unrenewed(first: Heartbeats, now: Heartbeats, names: Iterable[str]) -> list[str]:
    """Return the nodes whose kubelet has not renewed its Lease since the first look."""
    return [
        name
        for name in names
        if name not in now or (name in first and now[name].renewed == first[name].renewed)
    ]


def problem(name: str, beats: Heartbeats) -> str:
    beat = beats.get(name)
    if beat is None:
        return f"Node {name} is not Ready: its kubelet has no Lease in kube-node-lease"
    return (
        f"Node {name} is not Ready: its kubelet does not renew its Lease in kube-node-lease, last"
        f" at {beat.renewed}"
    )
