"""What makes a node healthy, and what makes the cluster healthy.

``ClusterView.judge`` is the one verdict on a node. A healthy node has:

1. a Node that is Ready, is not being deleted, and has the declared roles, labels and taints;
2. a kubelet that renews its Lease;
3. Ready agents: its network Pod and its API proxy;
4. Ready static Pods for its roles, an etcd member that is a healthy and up-to-date voter, and an
   API server that responds and is an endpoint of the ``kubernetes`` Service;
5. no condition that keeps new Pods away or off the network, and a reachable kubelet port.

A ``Scope`` says what a caller leaves out, and why. A cordon is no fault of a node, and whether
its Pods really work takes the Pod test.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import (
    Member,
    find_by_node,
    find_unclaimed,
    format_peer_url,
)
from metalk8s_expand.cluster.health import pod_network, pod_subnets
from metalk8s_expand.cluster.nodes import health, manifest, roles, termination
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.nodes.heartbeats import HeartbeatWatch, watch_kubelet
from metalk8s_expand.cluster.nodes.node_addresses import collect_node_addresses, get_internal_ip
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import DeployError, ExpandError, QuorumError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    ContainerStatus,
    NodeObject,
    PodObject,
    get_labels,
    get_name,
    get_taints,
)
from metalk8s_expand.platform.kubernetes.readiness import (
    find_api_problems,
    find_api_server_problems,
    find_unreachable_kubelets,
)
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    build_command,
    describe_node,
    to_notice,
)
from metalk8s_expand.platform.parsing.addresses import canonicalize

# The name of the cluster's DNS Deployment.
COREDNS = "coredns"
LOG_LOCATION = Hint(
    Command("journalctl --unit kubelet"), ", --unit containerd and /var/log/pods on the node"
)
# The problem itself has the advice for its condition.
CONDITION_HINT = Hint("clear the Node's condition as described, then run the same command again")
API_SERVER_CODE = "api-server-not-ready"
KUBELET_CODES = ("node-not-ready", "kubelet-lease-missing", "kubelet-lease-stale")


@dataclass(frozen=True)
class Scope:
    """The parts of the verdict that a caller wants."""

    # The labels and taints.
    declaration: bool = True
    # This costs a request for each node.
    agents: bool = True
    # The static Pods and the API server.
    control_plane: bool = True
    # The components whose static Pod has to exist, but need not be Ready yet.
    restarting: Collection[str] = ()
    # These two are faults of etcd as a whole.
    cluster_id: bool = True
    alarms: bool = True
    # The conditions, the out-of-service taint and the kubelet's port. A connection can block for
    # seconds, so only a node without another fault is tried.
    new_pods: bool = True
    # Try every Ready node anyway, and also look for a missing podCIDR.
    is_audit: bool = False


EVERYTHING = Scope()
# The step ``verify``. A deployment may kill the controller manager on all masters. The run waits
# for it once, at the end, so that it does not hold up the next node.
AFTER_DEPLOYMENT = Scope(restarting=("kube-controller-manager",))
# A rebooted node need not be declared.
AFTER_REBOOT = Scope(declaration=False)
# A plan, and the wait for the nodes that it has found unhealthy. The step ``register`` corrects
# labels and taints, and the cluster's checks report on etcd as a whole.
PLANNING = Scope(declaration=False, agents=False, cluster_id=False, alarms=False)
# The state ``well``, which compares nothing with the pillar.
RUNNING = Scope(declaration=False, agents=False, new_pods=False)
# The end of a run only looks for nodes that have died since they were verified.
END_OF_RUN = replace(RUNNING, control_plane=False, alarms=False)
# ``health`` reports all problems at once. It lists the agents of all nodes together, to quote their
# events, and reports an alarm once.
AUDIT = Scope(agents=False, alarms=False, is_audit=True)


@dataclass
class ClusterView:
    """One reading of the cluster. What the snapshot lacks is read if the scope needs it."""

    cluster: ClusterContext
    snapshot: ClusterSnapshot
    scope: Scope
    # From ``heartbeats``. It takes time to see a renewal, so the caller chooses when to watch.
    silent_kubelets: Mapping[str, Notice] = field(default_factory=dict)

    def judge(
        self, nodes: Iterable[NodeSpec], others: Iterable[str] = ()
    ) -> dict[str, list[Notice]]:
        """Return each node's problems by name, starting with the likely cause of the rest.

        ``others`` names Nodes that are judged without any declaration or role.
        """
        scope, observed = self.scope, self.snapshot.nodes
        verdicts = {node.name: self._find_faults(node) for node in nodes}
        verdicts |= {name: health.find_ready_problems(observed[name]) for name in others}
        ready = {name for name in verdicts if health.is_ready(observed.get(name, {}))}
        tried = [name for name in sorted(ready) if scope.is_audit or not verdicts[name]]
        if tried and scope.new_pods:
            for name, problem in _find_obstacles_to_pods([observed[name] for name in tried]):
                verdicts[name].append(problem)
        for name, problems in verdicts.items():
            if scope.is_audit and health.is_deployed(observed.get(name, {})):
                missing = pod_subnets.find_subnet_problems(observed[name])
                problems.extend(missing if missing and self._uses_subnets else ())
            if silence := self.silent_kubelets.get(name):
                # The Node is still Ready for a while, and so are its Pods.
                problems.insert(0 if name in ready else len(problems), silence)
        return verdicts

    def _find_faults(self, node: NodeSpec) -> list[Notice]:
        scope, kube = self.scope, self.cluster.kube
        node_obj = self.snapshot.nodes.get(node.name)
        if node_obj is None:
            return health.find_node_problems(node, None)
        if termination.is_terminating(node_obj):
            return [termination.explain(node_obj, node)]
        if scope.declaration:
            problems = health.find_node_problems(node, node_obj)
        else:
            problems = health.find_ready_problems(node_obj)
        if scope.agents:
            problems += health.find_agent_problems(list_agents(kube, [node.name]))
        if scope.control_plane and node.is_control_plane:
            pods = kube.list_system_pods(node.name)
            for faults in _find_unready_static_pods(node, pods, scope.restarting).values():
                problems += faults
        if node.is_etcd:
            problems += self._find_member_problems(node)
        if scope.control_plane and node.is_master:
            problems += _find_serving_problems(self.cluster, node)
        if problems and scope.new_pods and not scope.is_audit:
            # The other conditions are not looked at, but this one explains failing Pods.
            return health.find_pressure(node_obj) + problems
        return problems

    def _find_member_problems(self, node: NodeSpec) -> list[Notice]:
        members = self._members
        if isinstance(members, Notice):
            return [members]
        problems = quorum.find_alarm_problems(members) if self.scope.alarms else []
        if not node.address:
            return [*problems, to_notice(f"the address of {node.name} is unknown")]
        member = health.find_member(node, members)
        if member is None:
            message = f"etcd has no member at {format_peer_url(node.address)}, the address of "
            return [*problems, to_notice(message + node.name)]
        if self.scope.cluster_id:
            problems += quorum.find_identity_problems(members)
        if member.learner:
            problems.append(to_notice(f"etcd member {member.display_name} is still a learner"))
        return problems + quorum.find_readiness_problems(members, member)

    @cached_property
    def _members(self) -> Sequence[Member] | Notice:
        """etcd's members, or why they are unknown."""
        if self.snapshot.members is not None:
            return self.snapshot.members
        if self.snapshot.etcd_error:
            return to_notice(self.snapshot.etcd_error.message)
        etcd = self.cluster.connect_etcd()
        try:
            return etcd.members() if etcd else to_notice("etcd has no reachable member")
        except ExpandError as error:
            return to_notice(error.message)

    @cached_property
    def _uses_subnets(self) -> bool:
        return pod_subnets.are_used(self.cluster.kube)


def _find_unready_static_pods(
    node: NodeSpec, pods: Iterable[PodObject], restarting: Collection[str] = ()
) -> dict[str, list[Notice]]:
    pods_by_name = {get_name(pod): pod for pod in pods}
    unready = {}
    for component in health.list_static_pods(node.roles):
        name = f"{component}-{node.name}"
        if name not in pods_by_name:
            unready[name] = [to_notice(f"Pod {SYSTEM_NAMESPACE}/{name} does not exist")]
        elif component not in restarting and not health.is_ready(pods_by_name[name]):
            unready[name] = health.find_pod_problems(f"Pod {name}", pods_by_name[name])
    return unready


def _find_serving_problems(cluster: ClusterContext, node: NodeSpec) -> list[Notice]:
    failures = find_api_server_problems(node.address, cluster.ca_path)
    problems = [Notice(API_SERVER_CODE, failure.message, node.name) for failure in failures]
    ready = set(health.list_ready_addresses({"items": cluster.kube.kubernetes_endpoints()}))
    if (address := canonicalize(node.address)) not in ready:
        message = f"endpoints of the Service lack {address}: the ready addresses are "
        problems.append(to_notice(message + (", ".join(sorted(ready)) or "none")))
    return problems


def _find_obstacles_to_pods(ready: Sequence[NodeObject]) -> Iterator[tuple[str, Notice]]:
    key = manifest.OUT_OF_SERVICE_TAINT.key
    for node_obj in ready:
        name = get_name(node_obj)
        yield from ((name, each) for each in pod_network.find_scheduling_problems(node_obj))
        if any(taint["key"] == key for taint in get_taints(node_obj)):
            command = Command(f"kubectl taint node {name} {key}-")
            message = Hint(f"is running, but has the taint {key}; to keep the node: ", command)
            yield name, describe_node("node-rejects-pods", name, message)
    # A kubelet pushes its status, so its Node is Ready even if a firewall blocks its port.
    addresses = {get_name(obj): address for obj in ready if (address := get_internal_ip(obj))}
    for name, reason in find_unreachable_kubelets(addresses).items():
        text = (
            f"the API server does not reach the kubelet of {name} at {reason}, so kubectl logs and"
            " exec fail; allow this port on the host and in the network"
        )
        yield name, Notice("kubelet-unreachable", text, name)


def list_agents(kube: Kube, names: Sequence[str]) -> list[PodObject]:
    """Return the network Pods and API proxies of these nodes, with one request."""
    query = {"labelSelector": f"{health.NODE_DAEMON_LABEL} in ({','.join(health.NODE_DAEMONS)})"}
    if len(names) == 1:
        query["fieldSelector"] = f"spec.nodeName={names[0]}"
    selected = set(names)
    pods = kube.pods(SYSTEM_NAMESPACE, query)
    return [pod for pod in pods if (pod.get("spec") or {}).get("nodeName") in selected]


def _infer_roles(name: str, node_obj: NodeObject) -> NodeSpec:
    """Unlike ``manifest.infer_spec``, this needs no SSH annotations."""
    node_roles = roles.parse_roles(get_labels(node_obj))
    return NodeSpec(name, "", node_roles, taints=(), address=get_internal_ip(node_obj))


def find_node_problems(
    cluster: ClusterContext,
    node: NodeSpec | str,
    scope: Scope = EVERYTHING,
    watch: HeartbeatWatch | None = None,
) -> list[Notice]:
    """Read and judge one node. Given only a name, it is judged by the roles in its labels.

    Raises ConflictError if the Node is terminating, because waiting will not make it healthy.
    """
    name, declared = (node, None) if isinstance(node, str) else (node.name, node)
    node_obj = cluster.kube.node(name)
    termination.ensure_not_terminating(node_obj, "verify", declared)
    snapshot = ClusterSnapshot({name: node_obj} if node_obj else {}, members=None)
    view = ClusterView(cluster, snapshot, scope, watch.find_silent([name]) if watch else {})
    return view.judge([declared or _infer_roles(name, node_obj or {})])[name]


def wait_until_healthy(
    cluster: ClusterContext,
    node: NodeSpec,
    timeout: float,
    clock: Clock,
    renewed: str | None = None,
) -> float:
    """Return the elapsed seconds. The Lease must be renewed meanwhile, or since ``renewed``."""
    watch = watch_kubelet(cluster.kube, node.name, renewed)
    wait = _build_wait("the node to match its declaration", timeout, node.name)
    return wait_until(wait, partial(find_node_problems, cluster, node, EVERYTHING, watch), clock)


def wait_until_running(cluster: ClusterContext, name: str, timeout: float, clock: Clock) -> float:
    watch = watch_kubelet(cluster.kube, name)
    wait = _build_wait("the node to become healthy", timeout, name)
    return wait_until(wait, partial(find_node_problems, cluster, name, RUNNING, watch), clock)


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


def choose_hint(name: str, problems: Iterable[Notice]) -> Hint | None:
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


def serves_as_master(cluster: ClusterContext, node_obj: NodeObject) -> bool:
    """Return whether the node's API server takes requests, and a master's other Pods exist."""
    master = replace(_infer_roles(get_name(node_obj), node_obj), roles=(roles.MASTER,))
    pods = cluster.kube.list_system_pods(master.name)
    missing = _find_unready_static_pods(master, pods, health.STATIC_PODS[roles.MASTER])
    return not (_find_serving_problems(cluster, master) or missing)


def find_unready_essential_pods(kube: Kube, node_obj: NodeObject) -> dict[str, list[Notice]]:
    """Return the problems of a node's static Pods by name, and under "agents of NODE" the rest."""
    name = get_name(node_obj)
    pods = kube.list_system_pods(name)
    problems = _find_unready_static_pods(_infer_roles(name, node_obj), pods)
    if agent_problems := health.find_agent_problems(pods):
        problems[f"agents of {name}"] = agent_problems
    return problems


def find_unready_control_plane_pods(
    kube: Kube, excluded: Collection[str] = (), unfinished: Collection[str] = ()
) -> dict[str, list[Notice]]:
    """Like ``find_unready_essential_pods``, for all Ready masters.

    A node with an ``unfinished`` deployment or removal may lack these Pods while it is cordoned.
    """
    problems = {}
    for node_obj in kube.nodes(roles.format_label_key(roles.MASTER)):
        name = get_name(node_obj)
        is_excused = name in excluded or (name in unfinished and is_cordoned(node_obj))
        if health.is_ready(node_obj) and not (is_excused or termination.is_terminating(node_obj)):
            problems.update(find_unready_essential_pods(kube, node_obj))
    return problems


def find_addon_problems(
    cluster: ClusterContext, nodes: Iterable[NodeObject] | None = None
) -> list[Notice]:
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
    down = sum(health.is_deployed(each) and not health.is_ready(each) for each in schedulable)
    deployment = cluster.kube.deployment(SYSTEM_NAMESPACE, COREDNS)
    if deployment is None:
        return [to_notice("the Deployment does not exist")]
    desired, available = health.count_replicas(deployment)
    required = max(1, min(len(schedulable), desired) - down) if infra_nodes else 0
    if available >= required:
        return []
    message = f"CoreDNS: {available} of {desired} replicas are available; {required} must be"
    return [Notice("coredns-unavailable", message)]


def find_undeclared_without_member(
    snapshot: ClusterSnapshot, declared: Collection[str]
) -> list[Notice]:
    """Report the etcd Nodes that no run would add back, as after the restore of a snapshot."""
    nodes, members = snapshot.select_nodes(roles.ETCD), snapshot.members
    addresses = collect_node_addresses({}, nodes)
    text = "has the etcd role, but no member; expand adds one once you declare the entry from: "
    return [
        describe_node("undeclared-member-missing", name, Hint(text, build_command("declare", name)))
        for name in map(get_name, filter(health.is_deployed, nodes))
        if members and name not in declared and find_by_node(members, name, addresses) is None
    ]


def find_members_without_role(
    members: Sequence[Member], observed: Mapping[str, NodeObject], declared: Collection[str]
) -> list[Notice]:
    """Report each started etcd member that has no Node with the etcd role."""
    etcd_nodes = [obj for obj in observed.values() if roles.has_role(obj, roles.ETCD)]
    addresses = collect_node_addresses({}, etcd_nodes)
    problems = []
    for member in find_unclaimed(members, addresses) if etcd_nodes else ():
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
        problems.append(Notice("member-without-node", Hint(message, advice), name))
    return problems


def find_broken_members(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    nodes: Iterable[NodeSpec],
    declared: Mapping[str, NodeSpec],
) -> dict[str, Notice]:
    """Explain, by name, which of ``nodes`` have an etcd member that must be replaced.

    ``declared`` must have all nodes of the pillar, because members are matched by address.
    """
    addresses = collect_node_addresses(declared, snapshot.select_nodes(roles.ETCD))
    problems = {}
    for node in (each for each in nodes if each.is_etcd):
        member = find_by_node(snapshot.members or (), node.name, addresses)
        if member and not member.healthy and (cause := _explain_damage(cluster.kube, node, member)):
            subject = f"the etcd member of {node.name}, {member.display_name}, "
            problems[node.name] = to_notice(Hint(subject, cause))
    return problems


def _explain_damage(kube: Kube, node: NodeSpec, member: Member) -> Hint | None:
    replacement = Hint("replace the member: ", node.replace_commands())
    if format_peer_url(node.address) not in member.peer_urls:
        cause = f"is not at {node.address}, the declared address: if the host has moved there, "
        # ``replace_node`` takes no node settings as arguments.
        if node.arguments:
            return Hint(cause, replacement)
        preview = build_command("replace_node", node.name, dry_run=True)
        return Hint(cause, replacement, "; if that is a new host, plan the replacement: ", preview)
    if member.responder_id not in (None, member.id):
        cause = f"has the data of another etcd member ({member.responder_id or 0:x})"
        return Hint(cause, "; correct the address or the disk of the host, or ", replacement)
    pods = [pod for pod in kube.list_system_pods(node.name) if get_name(pod) == f"etcd-{node.name}"]
    statuses = [(pod.get("status") or {}).get("containerStatuses") or () for pod in pods]
    if any(_has_panicked(container) for containers in statuses for container in containers):
        cause = "panics at each start: its data is damaged, or older than its acknowledged writes; "
        return Hint(cause, replacement)
    return None


def _has_panicked(container: ContainerStatus) -> bool:
    """The Pod of a host that is off keeps its last reported state, usually ``running``."""
    state = container.get("state") or {}
    if "running" in state or not container.get("restartCount"):
        return False
    ended = state.get("terminated") or (container.get("lastState") or {}).get("terminated") or {}
    return ended.get("exitCode") == health.PANIC_EXIT_CODE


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
) -> list[Notice]:
    """Check the health of the API and of etcd. Pass ``members`` to avoid querying etcd again."""
    problems = find_api_problems(cluster.kube)
    etcd = cluster.connect_etcd()
    if etcd is None:
        return [*problems, to_notice("no Node has the etcd role")]
    return problems + find_etcd_problems(etcd, members)


def find_etcd_problems(etcd: Etcd, members: Sequence[Member] | None = None) -> list[Notice]:
    """Check the health of etcd as a whole. Pass ``members`` to avoid querying it again."""
    if members is None:
        try:
            members = etcd.members()
        except ExpandError as exc:
            return [to_notice(exc.message)]
    return quorum.find_health_problems(members)
