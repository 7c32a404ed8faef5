"""
Verify and uncordon Node objects. An orchestration applies these states on the master.
"""

from metalk8s_expand.cluster import context
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.commands.boundary import state_boundary
from metalk8s_expand.deployments.standalone import proxies
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ExpandError, raise_if_error
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.journal.reader import read_unfinished

__virtualname__ = "metalk8s_expand_node"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def verified(name, timeout=300, heartbeat=None):
    """
    Wait until the node matches its entry in the declaration and is healthy: the Node is Ready, its
    kubelet is alive, its static Pods are running, its etcd member is a voter and its API server
    responds.

    name
        Name of a node that is listed in the declaration or has a Node object.
    timeout
        Seconds to wait. The state then fails and lists the remaining problems.
    heartbeat
        When the kubelet last renewed its Lease before the deployment, or empty if it had none. The
        kubelet counts as alive once it has renewed the Lease after that. By default, it must renew
        the Lease while this state waits.
    """
    if __opts__["test"]:
        return {}
    cluster = context.ClusterContext.from_opts(__opts__)
    verification.wait_until_healthy(cluster, cluster.node(name), timeout, Clock(), heartbeat)
    return {}


@state_boundary
def well(name, timeout=180):
    """
    Wait until the node is healthy, without comparing it with the declaration: the Node is Ready,
    its static Pods are running, its etcd member is a voter and its API server responds.

    name
        Name of a node that has a Node object.
    timeout
        Seconds to wait. The state then fails and lists the remaining problems.
    """
    if __opts__["test"]:
        return {}
    cluster = context.ClusterContext.from_opts(__opts__)
    verification.wait_until_running(cluster, name, timeout, Clock())
    return {}


@state_boundary
def known_to_proxies(name):
    """
    Add this node's API server to the API proxies of all other deployed nodes. An API proxy is the
    local load balancer through which a node reaches the API servers.

    Only proxies that do not list it yet are changed. The update is best effort, because a proxy
    that lacks one API server still uses the others. The state never fails, and takes at most about
    a minute regardless of the number of nodes.

    If some proxies could not be updated, ``ret`` in the changes contains what their minions
    returned. The next ``expand`` updates them.

    name
        Name of the new control-plane node.
    """
    if __opts__["test"]:
        return {}
    cluster = context.ClusterContext.from_opts(__opts__)
    try:
        outcome = proxies.add_api_server_to_proxies(cluster, cluster.node(name))
    except ExpandError as error:
        return {"ret": {"*": error.message}}
    changes = {"updated": list(outcome.updated)} if outcome.updated else {}
    if outcome.stale:
        return {**changes, "ret": dict(outcome.job_returns)}
    return changes


@state_boundary
def uncordoned(name):
    """
    Uncordon the node if this extension cordoned it. A cordon set by anyone else is kept. The
    state fails for a node whose reboot is unfinished.

    name
        Name of the node.
    """
    cluster = context.ClusterContext.from_opts(__opts__)
    raise_if_error(unfinished.check_not_rebooting([name], read_unfinished(cluster.kube, ())))
    was_uncordoned = node_registration.uncordon(cluster.kube, name, test=__opts__["test"])
    return {"unschedulable": {"old": True, "new": False}} if was_uncordoned else {}
