"""
Make the node on which these states run a member of the etcd cluster.

The states verify that etcd keeps its quorum, so applying them manually is as safe as using the
``metalk8s_expand`` runner. A run is one invocation of that runner, and holds a cluster-wide lock.
Before each change, which can come minutes into the job, the states also check that no newer run has
taken over the lock and worked on this host.
"""

from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import format_client_url
from metalk8s_expand.commands.boundary import state_boundary
from metalk8s_expand.deployments.standalone.host import etcd_member, fence
from metalk8s_expand.deployments.standalone.host.local_etcd import LocalServer, MemberFiles
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.platform.clock import Clock

__virtualname__ = "metalk8s_expand_etcd"

DATA_DIRECTORY = "/var/lib/etcd"
CONFIG = "/etc/kubernetes/etcd/etcd.yaml"
MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def member_added(name, address, endpoints, new_cluster=False, timeout=60, epoch=None):
    """
    Ensure that the etcd cluster has this member. A new host is added as a learner, provided that
    this does not endanger etcd's quorum.

    name
        Name of the member, which is the name of the node.
    address
        IP address at which the member serves peers and clients.
    endpoints
        IP addresses of the other etcd nodes.
    new_cluster
        Start a new cluster if there are no other etcd nodes. Only the bootstrap procedure sets
        this.
    timeout
        Seconds to wait until the cluster accepts the addition.
    epoch
        Fencing token of the run that started the job; see ``metalk8s_expand_fence.admitted``.
        Omit it for a job that is started manually.

    Fails without starting anything if the addition would endanger quorum, or if a newer run has
    already changed this host.
    """
    fence_changes = _check_fence(epoch)
    files = _build_member_files(address)
    etcd = _build_client(address, endpoints, include_local=files.has_data())
    desired = etcd_member.build_desired_member(
        name,
        address,
        new_cluster=new_cluster,
        timeout=timeout,
        ensure_not_superseded=lambda: _check_fence(epoch),
    )
    if __opts__["test"]:
        changes = _predict_changes(etcd, files, desired)
    else:
        changes = etcd_member.add_learner(etcd, files, desired, Clock())
    return {**fence_changes, **changes}


@state_boundary
def member_promoted(name, address, endpoints, timeout=120, epoch=None):
    """
    Ensure that the etcd member is a voter. The state waits for the learner to start, and promotes
    it provided that this does not endanger quorum. It also rewrites the configuration so that etcd
    cannot start with an empty data directory. A learner whose startup stalls is restarted once.

    name, address, endpoints, epoch
        As for ``member_added``.
    timeout
        Seconds to wait until the member has started and caught up with the leader. The wait is
        extended for as long as the member keeps receiving the database.
    """
    fence_changes = _check_fence(epoch)
    files = _build_member_files(address)
    etcd = _build_client(address, endpoints, include_local=files.has_data() or not endpoints)
    desired = etcd_member.build_desired_member(
        name, address, start_timeout=timeout, ensure_not_superseded=lambda: _check_fence(epoch)
    )
    if __opts__["test"]:
        changes = _predict_changes(etcd, files, desired)
    else:
        changes = etcd_member.promote_learner(etcd, files, desired, Clock(), LocalServer(CONFIG))
    return {**fence_changes, **changes}


def _check_fence(epoch):
    return fence.check_fencing_epoch(fence.PATH, epoch, test=__opts__["test"])


def _predict_changes(etcd, files, desired):
    changes = etcd_member.predict_changes(etcd, files, desired)
    return {"changes": changes} if changes else {}


def _build_client(address, endpoints, include_local):
    addresses = list(endpoints)
    # The local member is needed because the other nodes may have a Node but not be deployed yet. It
    # is tried last, because its data may belong to an earlier cluster.
    if include_local:
        addresses.append(address)
    return Etcd(list(map(format_client_url, addresses)))


def _build_member_files(address):
    return MemberFiles(DATA_DIRECTORY, CONFIG, MANIFEST, address)
