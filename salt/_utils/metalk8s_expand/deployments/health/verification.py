"""Verify nodes and the cluster by querying the Kubernetes API, etcd and individual API servers.

Each ``find_*_problems`` function returns messages for the operator, and none if the check passes.
The rules themselves are in ``nodes.health``, ``nodes.member_health`` and ``etcd.quorum``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import Member, find_by_node
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.nodes.heartbeats import watch_kubelet
from metalk8s_expand.cluster.nodes.member_health import (
    describe_address_change,
    describe_data_mismatch,
    describe_panic,
    find_member_problems,
    has_panicked,
)
from metalk8s_expand.cluster.nodes.node_addresses import collect_node_addresses, get_internal_ip
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.health import pod_network
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import DeployError, ExpandError, QuorumError
from metalk8s_expand.platform.hints import Command, Hint, build_command
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import SYSTEM_NAMESPACE, get_labels, get_name
from metalk8s_expand.platform.kubernetes.readiness import (
    find_api_problems,
    find_api_server_problems,
    find_unreachable_kubelets,
)
from metalk8s_expand.platform.kubernetes.types import NodeObject, PodObject
from metalk8s_expand.platform.problems import Problem, describe_node, to_problem
from metalk8s_expand.runs.journal.reader import read_removals

# The name of the cluster's DNS Deployment.
COREDNS = "coredns"
LOG_LOCATION = Hint(
    Command("journalctl --unit kubelet"), ", --unit containerd and /var/log/pods on the node"
)
# The problem itself has the advice for its condition.
CONDITION_HINT = Hint("clear the Node's condition as described, then run the same command again")
API_SERVER_CODE = "api-server-not-ready"
KUBELET_CODES = ("node-not-ready", "kubelet-lease-missing", "kubelet-lease-stale")


def find_node_problems(
    cluster: ClusterContext,
    node: NodeSpec,
    members: Sequence[Member] | None = None,
    observed: NodeObject | None = None,
    restarting_components: Collection[str] = (),
) -> list[Problem]:
    """Check that a node is healthy and has the roles, labels and taints of ``node``.

    Return a message for each problem. A failed query of etcd or of the node's API server is
    reported as a problem too.

    A caller that verifies many nodes can pass what it has already fetched:

    - With ``members``, etcd's alarms are not reported. The caller must report them once.
    - With ``observed`` (the Node object), the API proxy and network Pods and the kubelet's port are
      not checked. The caller must call ``find_node_daemon_problems`` and ``find_kubelet_problems``
      once for all nodes.

    ``restarting_components`` names components, such as "kube-scheduler", whose static Pod must
    exist but need not be Ready yet, because it may still be restarting.

    Raises ConflictError if the Node is terminating, because waiting will not make it healthy.
    """
    node_obj = observed or cluster.kube.node(node.name)
    termination.ensure_not_terminating(node_obj, "verify", node)
    problems = health.find_node_problems(node, node_obj)
    if observed is None:
        problems += find_node_daemon_problems(cluster, [node.name])
    problems += _find_component_problems(cluster, node, members, restarting_components)
    if observed or node_obj is None:
        return problems
    if problems:
        return health.find_pressure(node_obj) + problems
    return find_kubelet_problems([node_obj])[node.name]


def find_local_problems(
    cluster: ClusterContext, node: NodeSpec, node_obj: NodeObject, members: Sequence[Member] | None
) -> list[Problem]:
    """Check that a Node is Ready and that its control-plane components are running.

    Unlike ``find_node_problems``, this does not compare labels and taints with the pillar, and does
    not check that all etcd members report the same cluster ID. etcd's alarms are reported only if
    ``members`` is None.
    """
    problems = health.find_ready_problems(node_obj)
    problems += _find_component_problems(cluster, node, members, check_cluster_id=False)
    return health.find_pressure(node_obj) + problems if problems else []


def find_kubelet_problems(nodes: Iterable[NodeObject]) -> dict[str, list[Problem]]:
    """Check that each Ready node accepts Pods and that its kubelet's port is reachable.

    A kubelet pushes its status to the API server, so a Node is Ready even if a firewall blocks that
    port. Return the problems by node name.
    """
    problems = {}
    addresses = {}
    for node_obj in nodes:
        if health.find_ready_problems(node_obj):
            continue
        name = get_name(node_obj)
        problems[name] = pod_network.find_scheduling_problems(node_obj)
        if address := get_internal_ip(node_obj):
            addresses[name] = address
    for name, reason in find_unreachable_kubelets(addresses).items():
        message = (
            f"the API server does not reach the kubelet of {name} at {reason}, so kubectl logs and"
            " exec fail; allow this port on the host and in the network"
        )
        problems[name].append(Problem("kubelet-unreachable", message, name))
    return problems


def find_node_daemon_problems(cluster: ClusterContext, names: Sequence[str]) -> list[Problem]:
    """Check that the Pods that every node needs are Ready on these nodes, using one API request.

    These are the CNI plugin's Pods and the API proxy. Return a message for each problem.
    """
    return health.find_node_daemon_problems(list_node_daemon_pods(cluster.kube, names))


def list_node_daemon_pods(kube: Kube, names: Sequence[str]) -> list[PodObject]:
    query = {"labelSelector": health.NODE_DAEMON_SELECTOR}
    if len(names) == 1:
        query["fieldSelector"] = f"spec.nodeName={names[0]}"
    selected_names = set(names)
    pods = kube.pods(SYSTEM_NAMESPACE, query)
    return [pod for pod in pods if (pod.get("spec") or {}).get("nodeName") in selected_names]


def find_running_problems(cluster: ClusterContext, name: str) -> list[Problem]:
    """Check that a Node is Ready and runs the components that its role labels call for.

    The node need not be listed in the pillar. Raises ConflictError if the Node is terminating.
    """
    node_obj = cluster.kube.node(name)
    termination.ensure_not_terminating(node_obj, "verify")
    if node_obj is None:
        return [describe_node("node-not-registered", name, "is not registered")]
    problems = health.find_ready_problems(node_obj)
    return problems + _find_component_problems(cluster, _build_actual_spec(node_obj))


def serves_as_master(cluster: ClusterContext, node_obj: NodeObject) -> bool:
    """Return whether the node's API server takes requests, and a master's other Pods exist."""
    master = replace(_build_actual_spec(node_obj), roles=(roles.MASTER,))
    components = health.list_static_pod_components(master)
    return not _find_component_problems(cluster, master, restarting_components=components)


def find_unready_control_plane_pods(
    kube: Kube, excluded: Collection[str] = (), unfinished: Collection[str] = ()
) -> dict[str, list[Problem]]:
    """Find essential Pods that are not Ready on the Ready Nodes that have the master role.

    ``excluded`` names nodes to skip, because the caller checks them itself. Nodes with an
    ``unfinished`` deployment or removal are skipped while they are cordoned, because they may lack
    these Pods. The result has the same form as that of ``find_unready_essential_pods``.
    """
    problems = {}
    for node_obj in kube.nodes(roles.format_label_key(roles.MASTER)):
        name = get_name(node_obj)
        if name in excluded or termination.is_terminating(node_obj):
            continue
        if health.find_ready_problems(node_obj) or (name in unfinished and is_cordoned(node_obj)):
            continue
        problems.update(find_unready_essential_pods(kube, node_obj))
    return problems


def find_unready_essential_pods(kube: Kube, node_obj: NodeObject) -> dict[str, list[Problem]]:
    """Find the essential Pods that are not Ready on one node, using one API request.

    These are the static Pods of its roles and the "agents": the API proxy and network Pods. Return
    the problems by Pod name. The agents share the key "agents of NODE".
    """
    name = get_name(node_obj)
    pods = kube.list_system_pods(name)
    problems = health.find_unready_static_pods(_build_actual_spec(node_obj), pods)
    if agent_problems := health.find_node_daemon_problems(pods):
        problems[f"agents of {name}"] = agent_problems
    return problems


def find_addon_problems(
    cluster: ClusterContext, nodes: Iterable[NodeObject] | None = None
) -> list[Problem]:
    """Check that enough CoreDNS replicas are available.

    That means all of them, or one per usable infra node if there are fewer such nodes. A node that
    is down may hold one replica until it is evicted. A cluster with infra nodes needs at least one.
    Pass all ``nodes`` to avoid listing them again.
    """
    infra_label = roles.format_label_key(roles.INFRA)
    if nodes is None:
        nodes = cluster.kube.nodes(infra_label)
    infra_nodes = [node_obj for node_obj in nodes if infra_label in get_labels(node_obj)]
    schedulable = [node_obj for node_obj in infra_nodes if not is_cordoned(node_obj)]
    down = sum(
        health.is_deployed(node_obj)
        for node_obj in schedulable
        if health.find_ready_problems(node_obj)
    )
    deployment = cluster.kube.deployment(SYSTEM_NAMESPACE, COREDNS)
    if deployment is None:
        return [to_problem("the Deployment does not exist")]
    desired, available = health.count_replicas(deployment)
    required = max(1, min(len(schedulable), desired) - down) if infra_nodes else 0
    if available >= required:
        return []
    message = f"CoreDNS: {available} of {desired} replicas are available; {required} must be"
    return [Problem("coredns-unavailable", message)]


def wait_until_healthy(
    cluster: ClusterContext,
    node: NodeSpec,
    timeout: float,
    clock: Clock,
    renewed: str | None = None,
) -> float:
    """Wait until the node is healthy and has the roles, labels and taints of ``node``.

    The kubelet must also prove that it is running by renewing its Lease during the wait. If
    ``renewed``, an earlier renewTime of that Lease, is given, any renewal since then counts.

    Return the elapsed seconds. Raises DeployError with the remaining problems after ``timeout``
    seconds.
    """
    watch = watch_kubelet(cluster.kube, node.name, renewed)
    return wait_until(
        _build_wait("the node to match its declaration", timeout, node.name),
        lambda: find_node_problems(cluster, node) + watch.find_problems(node.name),
        clock,
    )


def wait_until_running(cluster: ClusterContext, name: str, timeout: float, clock: Clock) -> float:
    """Wait until a Node is Ready, renews its Lease, and runs the components of its role labels.

    Unlike ``wait_until_healthy``, this compares nothing with the pillar. Return the elapsed
    seconds. Raises DeployError with the remaining problems after ``timeout`` seconds.
    """
    watch = watch_kubelet(cluster.kube, name)
    return wait_until(
        _build_wait("the node to become healthy", timeout, name),
        lambda: find_running_problems(cluster, name) + watch.find_problems(name),
        clock,
    )


def find_undeclared_without_member(
    cluster: ClusterContext, snapshot: ClusterSnapshot, declared: Collection[str]
) -> list[Problem]:
    """Report the etcd Nodes that no run would add back, as after the restore of a snapshot."""
    nodes = snapshot.select_nodes(roles.ETCD) if snapshot.members else []
    addresses = collect_node_addresses({}, nodes)
    problems = []
    for node_obj in nodes:
        name = get_name(node_obj)
        if name in declared or not health.is_deployed(node_obj):
            continue
        if find_by_node(snapshot.members or (), name, addresses) is None:
            message = Hint(
                "has the etcd role, but no member; expand adds one once you have declared the"
                " entry from: ",
                build_command("declare", name),
            )
            problems.append(describe_node("undeclared-member-missing", name, message))
    leaving = read_removals(cluster.kube, declared) if problems else {}
    return [problem for problem in problems if problem.node not in leaving]


def find_members_without_role(
    members: Sequence[Member], observed: Mapping[str, NodeObject], declared: Collection[str]
) -> list[Problem]:
    """Report each started etcd member that has no Node with the etcd role."""
    etcd_nodes = [
        node_obj for node_obj in observed.values() if roles.has_role(node_obj, roles.ETCD)
    ]
    addresses = collect_node_addresses({}, etcd_nodes)
    problems = []
    for member in etcd_members.find_unclaimed(members, addresses) if etcd_nodes else ():
        name = member.name
        if not name or name in addresses:
            continue
        advice = Hint("declare the node at that address, and run the same command again")
        if not member.healthy and name not in observed:
            command = build_command("remove_node", name)
            advice = Hint("start its host; if that is gone for good, remove the member: ", command)
        elif name in declared:
            advice = Hint("to see what it needs: ", build_command("plan", name))
        message = f"the etcd member {member.display_name} has no Node with the etcd role; "
        problems.append(Problem("member-without-node", Hint(message, advice), name))
    return problems


def find_broken_members(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    nodes: Iterable[NodeSpec],
    declared: Mapping[str, NodeSpec],
) -> dict[str, Problem]:
    """Find the nodes whose etcd member cannot recover and must be replaced.

    That is an unhealthy or unresponsive member whose node has a new address, that runs with another
    member's data, or that has crashed with a panic. Return a message with the necessary commands
    for each, by node name.

    Only ``nodes`` are checked, but ``declared`` must contain all nodes in the pillar, because
    members are matched with nodes by address.
    """
    etcd_nodes = [node for node in nodes if node.is_etcd]
    addresses = collect_node_addresses(declared, snapshot.select_nodes(roles.ETCD))
    broken = {}
    for node in etcd_nodes:
        member = find_by_node(snapshot.members or (), node.name, addresses)
        if member is None or member.healthy is True:
            continue
        if etcd_members.format_peer_url(node.address) not in member.peer_urls:
            broken[node.name] = describe_address_change(member, node)
        elif member.responder_id not in (None, member.id):
            broken[node.name] = describe_data_mismatch(member, node)
        elif has_panicked(cluster.kube.list_system_pods(node.name), node.name):
            broken[node.name] = describe_panic(member, node)
    return broken


def ensure_no_alarm(cluster: ClusterContext) -> None:
    """Raise QuorumError if etcd has an alarm, because an alarm blocks all writes."""
    problems = quorum.find_alarm_problems(cluster.list_members() or ())
    if problems:
        raise QuorumError(
            "etcd has an alarm, so nothing was started",
            code="etcd-alarm",
            problems=problems,
            hint="resolve the alarm as described, then run the same command again",
        )


def find_cluster_problems(
    cluster: ClusterContext, members: Sequence[Member] | None = None
) -> list[Problem]:
    """Check the health of the API and of etcd. Pass ``members`` to avoid querying etcd again."""
    problems = find_api_problems(cluster.kube)
    etcd = cluster.connect_etcd()
    if etcd is None:
        return [*problems, to_problem("no Node has the etcd role")]
    return problems + find_etcd_problems(etcd, members)


def find_etcd_problems(etcd: Etcd, members: Sequence[Member] | None = None) -> list[Problem]:
    """Check the health of etcd as a whole. Pass ``members`` to avoid querying it again."""
    if members is None:
        try:
            members = etcd.members()
        except ExpandError as exc:
            return [to_problem(exc.message)]
    return quorum.find_health_problems(members)


def choose_hint(name: str, problems: Iterable[Problem]) -> Hint | None:
    """Return a hint for the first of a node's health problems that has any, or None."""
    for problem in problems:
        if problem.code in KUBELET_CODES:
            return Hint(
                f"to see why, run as root on {name}: ",
                Command("journalctl --unit kubelet --lines 30"),
            )
        if problem.code == "kubelet-unreachable":
            return Hint(f"allow TCP 10250 from the control-plane nodes to {name}")
        if problem.code == "node-rejects-pods":
            return CONDITION_HINT
    return None


def _build_wait(what: str, timeout: float, node_name: str) -> Wait:
    return Wait(
        what,
        timeout,
        node=node_name,
        hint=partial(choose_hint, node_name),
        log=LOG_LOCATION,
        error=DeployError,
        code="node-unhealthy",
    )


def _build_actual_spec(node_obj: NodeObject) -> NodeSpec:
    """Describe an existing Node as a ``NodeSpec``, from its role labels and reported address.

    This lets the health checks, which take a node's pillar entry, work without such an entry.
    """
    return NodeSpec(
        name=get_name(node_obj),
        version="",
        roles=roles.parse_roles(get_labels(node_obj)),
        taints=(),
        address=get_internal_ip(node_obj),
    )


def _find_component_problems(
    cluster: ClusterContext,
    node: NodeSpec,
    members: Sequence[Member] | None = None,
    restarting_components: Collection[str] = (),
    check_cluster_id: bool = True,
) -> list[Problem]:
    """Check the static Pods, the etcd member and the API server that the node's roles call for."""
    problems: list[Problem] = []
    if node.is_control_plane:
        pods = cluster.kube.list_system_pods(node.name)
        existing_pods = {get_name(pod) for pod in pods}
        restarting_pods = {f"{component}-{node.name}" for component in restarting_components}
        tolerated_pods = restarting_pods & existing_pods
        for pod_name, pod_problems in health.find_unready_static_pods(node, pods).items():
            if pod_name not in tolerated_pods:
                problems += pod_problems
    if node.is_etcd:
        problems += _find_etcd_member_problems(cluster, node, members, check_cluster_id)
    if node.is_master:
        for problem in find_api_server_problems(node.address, cluster.ca_path):
            problems.append(Problem(API_SERVER_CODE, problem.message, node.name))
        problems += health.find_endpoint_problems(node.address, cluster.kube.kubernetes_endpoints())
    return problems


def _find_etcd_member_problems(
    cluster: ClusterContext,
    node: NodeSpec,
    members: Sequence[Member] | None,
    check_cluster_id: bool,
) -> list[Problem]:
    if members is not None:
        return find_member_problems(node, members, check_cluster_id)
    etcd = cluster.connect_etcd()
    if etcd is None:
        return [to_problem("etcd has no reachable member")]
    try:
        members = etcd.members()
    except ExpandError as exc:
        return [to_problem(exc.message)]
    return quorum.find_alarm_problems(members) + find_member_problems(node, members)
