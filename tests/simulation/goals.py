"""Judge a cluster by its machines, without the product's checks. Each function yields defects."""

from __future__ import annotations

import copy

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.cordon import has_failed_pod_test, is_cordoned, is_cordoned_by_us
from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION, STALE_PROXY_LABEL
from tests.simulation.jobs import Preparation
from tests.simulation.machines import API_SERVER, ETCD, KUBELET
from tests.simulation.storage import is_out_of_service


def check_request(cluster, outcome):
    """The cluster is as the command of a run has asked."""
    declared = cluster.read_declaration().nodes
    if outcome.function == "remove_node":
        for name in outcome.names:
            yield from check_removed(cluster, name)
    elif outcome.function == "reboot_node":
        for name in outcome.names:
            yield from check_rebooted(cluster, name, outcome)
    elif outcome.function == "replace_node":
        [old] = outcome.names
        new = declared[outcome.new_name]
        yield from check_added(cluster, new)
        if new.name == old:
            yield from check_wiped(cluster, old, except_at=new.address)
        else:
            yield from check_removed(cluster, old)
    else:
        check = check_prepared if outcome.function == "prepare" else check_added
        left_out = outcome.left_out if outcome.report else cluster.intentions.possibly_left_out
        names = outcome.names or [name for name in declared if name not in left_out]
        if outcome.function == "work":
            names = [node["name"] for node in outcome.report.get("nodes", ()) if node["ok"]]
        for name in names:
            yield from check(cluster, declared[name])


def check_added(cluster, spec):
    """The node is installed as declared, and works."""
    name = spec.name
    machine = cluster.machines[spec.address]
    node = cluster.kube.nodes_by_name.get(name)
    if node is None or machine.name != name or KUBELET not in machine.installed:
        yield f"{name} is not installed at {spec.address}"
        return
    if set(_read_roles(node)) != set(spec.roles):
        yield f"{name} is labeled with {_read_roles(node)}"
    is_held = node["metadata"]["uid"] in cluster.intentions.cordoned
    if node["spec"].get("unschedulable") and not is_held:
        yield f"{name} is cordoned"
    if is_out_of_service(node):
        yield f"{name} is out of service"
    yield from _check_running(cluster, machine, spec.roles)


def _check_running(cluster, machine, node_roles):
    name = machine.name
    if not machine.runs(KUBELET) or cluster.minions.find(name) is not machine:
        yield f"{name} is down"
    if machine.runs(API_SERVER) != (roles.MASTER in node_roles):
        yield f"the API server of {name} does not match its roles"
    member = cluster.etcd.find(machine.address)
    if roles.ETCD not in node_roles and member:
        yield f"{name} has an etcd member without that role"
    if roles.ETCD in node_roles and not (member in cluster.etcd.voters and machine.runs(ETCD)):
        yield f"{name} has no working voter"


def check_rebooted(cluster, name, outcome):
    node = cluster.node(name)
    if not cluster.intentions.has_booted(name, outcome):
        yield f"{name} was not rebooted"
    if is_cordoned_by_us(node):
        yield f"{name} is cordoned"
    yield from _check_running(cluster, cluster.machine(name), _read_roles(node))


def check_prepared(cluster, spec):
    is_node = spec.name in cluster.kube.nodes_by_name
    if not is_node and cluster.machines[spec.address].name != spec.name:
        yield f"{spec.name} is not prepared"


def list_trusted_prepared_hosts(cluster):
    """Return the accepted minions whose last job was a successful preparation of a blank host."""
    jobs = {job.node: job for job in cluster.master.jobs.values()}
    return {
        name
        for name, job in jobs.items()
        if isinstance(job, Preparation) and job.has_succeeded and cluster.keys.is_accepted(name)
        if job.address in cluster.machines
        and KUBELET not in cluster.machines[job.address].installed
    }


def check_removed(cluster, name):
    if not cluster.is_removed(name):
        yield f"{name} still has a Node, a member or a key"
    yield from check_wiped(cluster, name)


def check_wiped(cluster, name, except_at=None):
    for machine in cluster.machines.values():
        if machine.name == name and machine.runs(KUBELET) and machine.address != except_at:
            yield f"the old kubelet of {name} still runs at {machine.address}"


def check_proxies(cluster):
    """Each working node's proxy lists the deployed masters, and on MetalK8s no former one."""
    nodes = cluster.kube.nodes_by_name
    machines = {name: cluster.minions.find(name) for name in nodes}
    masters = [name for name, node in nodes.items() if roles.MASTER in _read_roles(node)]
    working = [machine for machine in machines.values() if machine and machine.runs(KUBELET)]
    deployed = list_deployed_masters(cluster)
    required = {each.address for each in working if each.name in deployed and each.runs(API_SERVER)}
    allowed = {cluster.addresses.get(name) for name in masters}
    for machine in working:
        if required - set(machine.proxy) or (cluster.is_metalk8s and set(machine.proxy) - allowed):
            yield f"the proxy of {machine.name} lists {machine.proxy}, not {sorted(required)}"


def list_deployed_masters(cluster):
    return [
        name
        for name, node in cluster.kube.nodes_by_name.items()
        if roles.MASTER in _read_roles(node)
        and IN_PROGRESS_ANNOTATION not in node["metadata"]["annotations"]
    ]


def check_health(cluster):
    """Everything that ``health`` must notice."""
    nodes = cluster.kube.nodes_by_name
    declared = cluster.read_declaration().nodes
    for name, spec in declared.items():
        if name in cluster.intentions.possibly_removed and name not in nodes:
            continue
        machine = cluster.machines[spec.address]
        is_prepared = name not in nodes and (machine.name == name or _was_prepared(cluster, spec))
        if not is_prepared or KUBELET in machine.installed:
            yield from check_added(cluster, spec)
    for name, node in nodes.items():
        if "status" in node and any(each.copied_key for each in cluster.minions.find_all(name)):
            yield f"{name} has a copy"
        if name not in declared and "status" in node:
            yield from _check_running(cluster, cluster.machine(name), _read_roles(node))
            if has_failed_pod_test(node) and is_cordoned(node):
                yield f"{name} has failed its Pod test"
    for member in cluster.etcd.listed.values():
        if member.learner or not cluster.etcd.is_up(member) or member.name not in nodes:
            yield f"the etcd member at {member.address} is not a working voter of a Node"


def _was_prepared(cluster, spec):
    """A prepared host may be off, so only ``expand`` has to notice that it was reinstalled."""
    jobs = [job for job in cluster.master.jobs.values() if job.node == spec.name]
    if not jobs or spec.name not in cluster.keys.known:
        return False
    return jobs[-1] in cluster.preparations and jobs[-1].address == spec.address


def _read_roles(node):
    return roles.parse_roles(node["metadata"]["labels"])


def describe_working_nodes(cluster, names):
    """Return what an operator has set on each of these Nodes, unless a run has work left there."""
    described = {}
    declared = cluster.read_declaration().nodes
    for name in names:
        node = cluster.kube.nodes_by_name.get(name)
        if any(check_added(cluster, declared[name])) or not cluster.intentions.is_settled(name):
            continue
        labels = {**node["metadata"]["labels"], STALE_PROXY_LABEL: None}
        described[name] = copy.deepcopy([labels, node["metadata"]["annotations"], node["spec"]])
    return described
