"""Check a node against its declaration: in the API, at every etcd voter, at its own API server."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.readiness import (
    find_api_problems,
    find_api_server_problems,
    find_unreachable_kubelets,
)
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.cluster.access import ClusterAccess, list_members
from metalk8s_expand.errors import DeployError, ExpandError, QuorumError
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.client import Etcd
from metalk8s_expand.etcd.members import Member, find_by_node
from metalk8s_expand.nodes import health, roles, termination
from metalk8s_expand.nodes.heartbeats import watch_kubelet
from metalk8s_expand.nodes.member_health import (
    describe_panic,
    find_address_change,
    find_data_mismatch,
    find_member_problems,
    has_panicked,
)
from metalk8s_expand.nodes.node_addresses import collect_node_addresses, get_internal_ip
from metalk8s_expand.nodes.spec import NodeSpec

# The Deployment of the cluster's DNS.
NAMESPACE = "kube-system"
COREDNS = "coredns"
LOG = "journalctl --unit kubelet, --unit containerd and /var/log/pods on the node"


def find_node_problems(
    access: ClusterAccess,
    node: NodeSpec,
    members: Sequence[Member] | None = None,
    observed: NodeObject | None = None,
    later: Collection[str] = (),
) -> list[str]:
    """Return every deviation from the declaration, one sentence each.

    A query that fails is a problem as well. A caller that gives ``members`` reports the alarms of
    etcd itself; otherwise they are problems of an etcd node. A caller that gives ``observed``
    checks the agents and kubelets of all nodes together, with ``agent_problems`` and
    ``kubelet_problems``. A static Pod of the components ``later`` has to exist, and may restart.
    Raises ConflictError if the Node is terminating, because no wait makes it healthy.
    """
    node_obj = observed or access.kube.node(node.name)
    termination.ensure_not_terminating(node_obj, "verify", node)
    problems = health.find_node_problems(node, node_obj)
    if observed is None:
        problems += find_agent_problems(access, [node.name])
    problems += _component_problems(access, node, members, later)
    if observed is None and node_obj and not problems:
        problems = find_kubelet_problems([node_obj])[node.name]
    return problems


def find_kubelet_problems(nodes: Iterable[NodeObject]) -> dict[str, list[str]]:
    """Return for each Ready node why it takes no Pods, and why its kubelet is not reached.

    A kubelet reports its status by itself, so its Node is Ready behind a firewall, too.
    """
    ready = [item for item in nodes if not health.find_ready_problems(item)]
    addresses = {get_name(item): address for item in ready if (address := get_internal_ip(item))}
    problems = {get_name(item): health.find_admission_problems(item) for item in ready}
    for name, reason in find_unreachable_kubelets(addresses).items():
        problems[name].append(
            f"the API server does not reach the kubelet of {name} at {reason}; kubectl logs and"
            " exec fail: allow this port on the host and in the network"
        )
    return problems


def find_agent_problems(access: ClusterAccess, names: Sequence[str]) -> list[str]:
    """Return the Pods of the agents that are not Ready on these nodes, from one request."""
    query = {"labelSelector": health.AGENT_SELECTOR}
    if len(names) == 1:
        query["fieldSelector"] = f"spec.nodeName={names[0]}"
    chosen = set(names)
    pods = access.kube.pods(health.NAMESPACE, query)
    return health.find_agent_problems(
        [pod for pod in pods if (pod.get("spec") or {}).get("nodeName") in chosen]
    )


def find_running_problems(access: ClusterAccess, name: str) -> list[str]:
    """Return the components of a registered Node that do not run.

    Its own role labels and address count, not its declaration. Raises ConflictError if the Node
    is terminating.
    """
    observed = access.kube.node(name)
    termination.ensure_not_terminating(observed, "verify")
    if observed is None:
        return [f"Node {name} is not registered"]
    return health.find_ready_problems(observed) + _component_problems(
        access, _observed_node(observed)
    )


def find_restarting_pods(kube: Kube, besides: Collection[str] = ()) -> dict[str, list[str]]:
    """Return the problems of each static Pod that is not Ready on a Ready node with an API server.

    The nodes ``besides`` are left out, because the caller judges them itself.
    The keys are the names of the Pods. Those of the agents have one key for each node.
    """
    down = {}
    for observed in kube.nodes(roles.format_label_key(roles.MASTER)):
        if termination.is_terminating(observed):
            continue
        if get_name(observed) not in besides and not health.find_ready_problems(observed):
            pods = kube.pods_of(get_name(observed))
            down.update(health.find_unready_static_pods(_observed_node(observed), pods))
            if agents := health.find_agent_problems(pods):
                down[f"agents of {get_name(observed)}"] = agents
    return down


def _observed_node(observed: NodeObject) -> NodeSpec:
    """Return a registered node with the roles and the address that it has, not its declaration."""
    node_roles = roles.parse_roles(get_labels(observed))
    return NodeSpec(get_name(observed), "", node_roles, (), address=get_internal_ip(observed))


def _component_problems(
    access: ClusterAccess,
    node: NodeSpec,
    members: Sequence[Member] | None = None,
    later: Collection[str] = (),
) -> list[str]:
    problems: list[str] = []
    if node.is_control_plane:
        pods = access.kube.pods_of(node.name)
        there = {f"{component}-{node.name}" for component in later} & set(map(get_name, pods))
        for name, found in health.find_unready_static_pods(node, pods).items():
            problems += [] if name in there else found
    if node.is_etcd:
        problems += _member_problems(access, node, members)
    if node.is_master:
        problems += find_api_server_problems(node.address, access.authority)
        slices = access.kube.kubernetes_endpoints()
        problems += health.find_endpoint_problems([node.address], {"items": slices})
    return problems


def find_addon_problems(
    access: ClusterAccess, nodes: Iterable[NodeObject] | None = None
) -> list[str]:
    """Check that CoreDNS has its replicas, or one for each node that may run it if they are fewer.

    Replicas may share a node, as with MetalK8s's soft anti-affinity. ``nodes`` are all Nodes, if
    they are known.
    """
    infra = roles.format_label_key(roles.INFRA)
    hosts = [
        item
        for item in (access.kube.nodes(infra) if nodes is None else nodes)
        if infra in get_labels(item) and not health.find_cordon_problems(item)
    ]
    deployment = access.kube.deployment(NAMESPACE, COREDNS)
    if deployment is None:
        return health.find_deployment_problems(None)
    wanted = min(len(hosts), int((deployment.get("spec") or {}).get("replicas", 1)))
    available = (deployment.get("status") or {}).get("availableReplicas") or 0
    return (
        [] if available >= wanted else [f"CoreDNS: {available} of {wanted} replicas are available"]
    )


def wait_until_healthy(
    access: ClusterAccess, node: NodeSpec, timeout: float, clock: Clock, renewed: str | None = None
) -> float:
    """Wait until the node matches its declaration and return the seconds that it took.

    Its kubelet must renew its Lease in this time, or have renewed it since ``renewed``. Raises
    DeployError with the remaining problems after ``timeout``.
    """
    watch = watch_kubelet(access.kube, node.name, renewed)
    return wait_until(
        _wait("the node to match its declaration", timeout, node.name),
        lambda: find_node_problems(access, node) + watch.problems(node.name),
        clock,
    )


def wait_until_running(access: ClusterAccess, name: str, timeout: float, clock: Clock) -> float:
    """Wait until the components of a registered Node run on it, as ``wait_until_healthy``."""
    watch = watch_kubelet(access.kube, name)
    return wait_until(
        _wait("the node to become healthy", timeout, name),
        lambda: find_running_problems(access, name) + watch.problems(name),
        clock,
    )


def _wait(what: str, timeout: float, node: str) -> Wait:
    hint = "read the kubelet's and the Pods' logs on the node, then run the same command again"
    return Wait(what, timeout, node=node, hint=hint, log=LOG, error=DeployError)


def find_broken_members(
    access: ClusterAccess,
    nodes: Iterable[NodeSpec],
    declared: Mapping[str, NodeSpec],
    members: Sequence[Member] | None = None,
) -> dict[str, str]:
    """Return by node why only a new etcd member helps it, with the commands for that.

    ``declared`` are all declared nodes, whose addresses show whose a member is. ``members`` are
    etcd's, if they are known.
    """
    etcd_nodes = [node for node in nodes if node.is_etcd]
    if etcd_nodes and members is None:
        members = list_members(access)
    if not etcd_nodes or not members:
        return {}
    addresses = collect_node_addresses(
        declared, access.kube.nodes(roles.format_label_key(roles.ETCD))
    )
    broken = {}
    for node in etcd_nodes:
        member = find_by_node(members, node.name, addresses)
        if member is None or member.healthy is True:
            continue
        if etcd_members.format_peer_url(node.address) not in member.peer_urls:
            broken[node.name] = find_address_change(member, node)
        elif member.answered_by not in (None, member.id):
            broken[node.name] = find_data_mismatch(member, node)
        elif has_panicked(access.kube.pods_of(node.name), node.name):
            broken[node.name] = describe_panic(member, node)
    return broken


def ensure_no_alarm(access: ClusterAccess) -> None:
    """Raise QuorumError with the remedy if etcd has an alarm, which prevents every write."""
    problems = quorum.find_alarm_problems(list_members(access) or ())
    if problems:
        raise QuorumError(
            "etcd has an alarm, so nothing was started",
            problems=problems,
            hint="follow the remedy of the alarm, then run the same command again",
        )


def find_cluster_problems(
    access: ClusterAccess, members: Sequence[Member] | None = None
) -> list[str]:
    """Return the problems of the API and of etcd. ``members`` are etcd's, if they are known."""
    if access.etcd is None:
        return [*find_api_problems(access.kube), "no Node has the etcd role"]
    return find_api_problems(access.kube) + find_etcd_problems(access.etcd, members)


def find_etcd_problems(etcd: Etcd, members: Sequence[Member] | None = None) -> list[str]:
    """Return the problems of etcd as a whole; see ``quorum.health_problems``."""
    try:
        return quorum.find_health_problems(etcd.members() if members is None else members)
    except ExpandError as exc:
        return [exc.message]


def _member_problems(
    access: ClusterAccess, node: NodeSpec, members: Sequence[Member] | None
) -> list[str]:
    if members is not None:
        return find_member_problems(node, members)
    if access.etcd is None:
        return ["etcd has no reachable member"]
    try:
        members = access.etcd.members()
    except ExpandError as exc:
        return [exc.message]
    return quorum.find_alarm_problems(members) + find_member_problems(node, members)
