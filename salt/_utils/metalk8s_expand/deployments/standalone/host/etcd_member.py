"""Make this host a voting etcd member: add it as a learner, then promote it.

``cluster.etcd.quorum`` must allow both changes. Two further rules apply before every change:

* Query the member list again. A previous run may have been killed at any point, and the response
  to an add or promote request may have been lost although etcd carried it out.
* Check that no newer run has worked on this host (see ``fence.py``). This run may have been
  suspended at any point, and a newer run may hold the lock by now.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.learner import GUARD_HINT, LOG_LOCATION, try_add, try_promote
from metalk8s_expand.cluster.etcd.members import (
    PKI_DIRECTORY,
    Member,
    find_by_peer_url,
    format_client_url,
    format_peer_url,
)
from metalk8s_expand.deployments.standalone.host.local_etcd import (
    METRICS_ENDPOINT,
    LocalServer,
    MemberFiles,
    StartupMonitor,
)
from metalk8s_expand.platform.clock import Clock, Pending, Wait, retry_until, wait_until
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import Hint, to_notice
from metalk8s_expand.platform.parsing import addresses

log = logging.getLogger(__name__)

# Every host has this address, even in an IPv6 network.
LOOPBACK = "127.0.0.1"
STOP_TIMEOUT_S = 60
# A database that grows more slowly is not being copied: it only gets the cluster's usual writes.
MIN_COPY_BYTES_PER_S = 4096

# The changes of a Salt state: what was done, and a description.
Changes = dict[str, str | None]
# The peer URLs of each member by name, for etcd's ``initial-cluster`` option.
InitialCluster = Mapping[str, Sequence[str]]
InitialClusterState = Literal["new", "existing"]


@dataclass(frozen=True)
class DesiredMember:
    """The etcd member that this host should run, and the limits for adding and promoting it."""

    name: str
    peer_url: str
    # etcd's configuration, except for the member's name and the initial cluster.
    base_config: Mapping[str, object]
    # Whether to bootstrap a new cluster if no other member is known.
    new_cluster: bool = False
    # How long to wait for the cluster to accept the learner, in seconds.
    timeout: float = 60.0
    # How long to wait for the learner to be promoted while it receives no data, in seconds.
    start_timeout: float = 120.0
    # How many Raft entries the learner may lag behind the leader when it is promoted.
    max_lag: int = 1000
    # Called right before every change. Raises if a newer run has worked on this host.
    ensure_not_superseded: Callable[[], object] = lambda: None


def build_desired_member(name: str, address: str, **options: Any) -> DesiredMember:
    """Return the settings of the etcd member that should run on the node with this name and IP.

    The certificate paths are those of MetalK8s's cluster expansion guide.

    ``options`` set the optional fields of DesiredMember.
    """
    peer_url = format_peer_url(address)
    client_url = format_client_url(address)
    base_config = {
        "data-dir": "/var/lib/etcd",
        "listen-peer-urls": peer_url,
        "listen-client-urls": f"{format_client_url(LOOPBACK)},{client_url}",
        "listen-metrics-urls": addresses.format_url("http", *METRICS_ENDPOINT),
        "advertise-client-urls": client_url,
        "initial-advertise-peer-urls": peer_url,
        "client-transport-security": _build_tls_config("server"),
        "peer-transport-security": _build_tls_config("peer"),
        "snapshot-count": 10000,
    }
    return DesiredMember(name, peer_url, base_config, **options)


def predict_changes(etcd: Etcd, files: MemberFiles, desired: DesiredMember) -> list[str]:
    """Describe what ``add_learner`` and ``promote_learner`` would change, for Salt's test=True.

    Return an empty list if this host's etcd member needs no change.
    """
    if desired.new_cluster and not etcd.urls:
        change = f"start a new etcd cluster with {desired.name} as its only member"
        return [] if files.has_config() else [change]
    members = etcd.members()
    member = find_by_peer_url(members, desired.peer_url)
    if member is None:
        return [f"add {desired.name} as a learner and promote it"]
    if problem := _find_data_problem(members, member, files):
        return [f"nothing: {problem}"]
    if member.learner:
        return [f"promote {desired.name}"]
    if _has_lost_data(member, files):
        return [f"remove {desired.name}, whose data is lost, and add it again as a learner"]
    return []


def add_learner(etcd: Etcd, files: MemberFiles, desired: DesiredMember, clock: Clock) -> Changes:
    """Add this host to etcd as a learner unless it is a member, and write etcd's configuration.

    A member that has lost its data is removed and added again. Before an addition, the local etcd
    is stopped and any old data is moved to a backup directory. If no endpoint is known and
    ``desired.new_cluster`` is set, a new one-member cluster is configured instead.

    Return the ``changes`` for the Salt state. Raise QuorumError if the addition would still
    endanger etcd's quorum after ``desired.timeout`` seconds.
    """
    if not etcd.urls:
        if desired.new_cluster:
            return _configure_first_member(files, desired)
        raise QuorumError(
            f"{desired.name} has no known etcd member to join, and it must not start a second"
            " cluster",
            code="etcd-no-endpoints",
            node=desired.name,
            hint="check that the control-plane Nodes have the label node-role.kubernetes.io/etcd",
        )

    members = etcd.members()
    member = find_by_peer_url(members, desired.peer_url)
    if member is None:
        return _add_new_learner(etcd, files, desired, clock)

    _validate_data(desired, members, member, files)
    if _has_lost_data(member, files):
        # It must not rejoin under its old ID: it would vote without writes that it acknowledged.
        _remove_member_without_data(etcd, files, desired, member, clock)
        return {
            "removed": f"member {member.id:x}, whose data directory is empty",
            **_add_new_learner(etcd, files, desired, clock),
        }

    # A previous run added the member. Complete what that run may have left undone.
    changes: Changes = {}
    identity = files.read_identity()
    if not _has_started(member) and identity and identity.member_id != member.id:
        _stop_local_etcd(files, desired, clock)
        changes["set aside"] = _set_data_aside(files, desired)
    if not (files.has_data() and files.has_config()):
        changes["configured"] = f"member {member.id:x} of an earlier run"
        _configure_to_join(etcd.members(), files, desired)
    return changes


def promote_learner(
    etcd: Etcd,
    files: MemberFiles,
    desired: DesiredMember,
    clock: Clock,
    server: LocalServer | None = None,
) -> Changes:
    """Wait until this host's etcd learner has started and caught up, and promote it to a voter.

    Also rewrite etcd's configuration so that it cannot start with an empty data directory, and
    record that directory's mount point. Return the ``changes`` for the Salt state.

    Pass ``server`` if the kubelet manages the etcd process. A learner whose startup stalls is then
    restarted once.

    Raise QuorumError on timeout. A learner that never started is then removed again, because it
    would block every later addition. It is kept if a newer run has taken over this host, since that
    run may be about to start it.
    """
    previous_config = files.read_config()
    started_at = clock.monotonic()
    was_voter = True
    monitor = StartupMonitor(server, clock, desired.ensure_not_superseded) if server else None

    def try_promote_once() -> bool | Pending:
        nonlocal was_voter
        if monitor and monitor.poll():
            return Pending((to_notice("it is starting"),))
        result = _try_promote(etcd, files, desired)
        if isinstance(result, Pending):
            was_voter = False
        return result

    wait = Wait(
        f"the etcd member {desired.name} to be promoted",
        desired.start_timeout,
        interval=0.3,
        node=desired.name,
        hint=(
            "check the log to see why the member does not start or stay in sync, then run the same"
            " command again"
        ),
        log=LOG_LOCATION,
        error=QuorumError,
        code="etcd-promotion-timeout",
        has_progressed=_watch_copy(files, monitor, desired.start_timeout),
    )
    try:
        retry_until(wait, try_promote_once, clock)
    except QuorumError:
        _remove_unstarted_learner(etcd, desired)
        raise
    elapsed_s = clock.monotonic() - started_at

    changes: Changes = {}
    if not was_voter:
        changes["promoted"] = f"{desired.name} is a voter after {elapsed_s:.1f} s"
    if monitor and monitor.restarted:
        changes["restarted"] = "the learner, whose startup had stalled"
    _forbid_start_without_data(files, desired)
    files.record_mount()
    if files.read_config() != previous_config:
        changes["sealed"] = "etcd can no longer start this member with an empty data directory"
    return changes


def _watch_copy(
    files: MemberFiles, monitor: StartupMonitor | None, timeout_s: float
) -> Callable[[], bool]:
    """Return a function that tells whether the learner has received more of the database or log.

    Only a new maximum counts, so a transfer that keeps starting over still times out.
    """

    def measure() -> int:
        return files.measure_database() + (monitor.catch_up_bytes if monitor else 0)

    largest_size = measure()

    def has_grown() -> bool:
        nonlocal largest_size
        size = measure()
        if size <= largest_size + MIN_COPY_BYTES_PER_S * timeout_s:
            return False
        largest_size = size
        return True

    return has_grown


def _has_started(member: Member) -> bool:
    # etcd sets the name of a member when it first starts.
    return bool(member.name)


def _has_lost_data(member: Member, files: MemberFiles) -> bool:
    return _has_started(member) and not files.has_data()


def _validate_data(
    desired: DesiredMember, members: Sequence[Member], member: Member, files: MemberFiles
) -> None:
    """Raise DeployError if the local etcd data is another member's, or may be on an unmounted disk.

    In both cases, only the operator can tell whether the member's data is really lost.
    """
    if problem := _find_data_problem(members, member, files):
        raise DeployError(
            problem,
            code="etcd-data-mismatch",
            node=desired.name,
            hint=Hint(
                "mount the disk with the data of this member, and run the same command again; if"
                " that data is lost: ",
                quorum.format_replace_commands(desired.name),
            ),
            log=LOG_LOCATION,
        )


def _find_data_problem(members: Sequence[Member], member: Member, files: MemberFiles) -> str | None:
    """Return why the local etcd data directory may not be that of ``member``, or None."""
    if not _has_started(member):
        return None
    if not files.has_data():
        if mount_point := files.find_missing_mount():
            return (
                f"{files.data} has no data of the etcd member {member.display_name}, and"
                f" {mount_point} is not mounted: the data may be on that disk"
            )
        return None

    # If the write-ahead log is unreadable, rely on what the member reports about itself.
    member_id, cluster_id = files.read_identity() or (member.id, member.cluster_id)
    expected_cluster_id = _find_cluster_id(members, excluding=member)
    is_same_cluster = expected_cluster_id is None or cluster_id in (None, expected_cluster_id)
    if member_id == member.id and is_same_cluster:
        return None
    return (
        f"{files.data} has the data of another etcd member ({member_id:x} of the cluster"
        f" {cluster_id or 0:x}), not that of {member.display_name}"
    )


def _find_cluster_id(members: Sequence[Member], excluding: Member) -> int | None:
    for voter in quorum.list_healthy_voters(members):
        if voter != excluding and voter.cluster_id is not None:
            return voter.cluster_id
    return None


def _remove_member_without_data(
    etcd: Etcd, files: MemberFiles, desired: DesiredMember, member: Member, clock: Clock
) -> None:
    """Stop the local etcd, whose data is lost, and remove its member from the cluster.

    Whatever is left of its data is moved to a backup directory. Raise QuorumError, before any
    change, if the removal would endanger etcd's quorum.
    """
    problems = quorum.find_remove_problems(etcd.members(), member.id)
    if problems:
        raise QuorumError(
            f"member {desired.name} has lost its data and cannot be removed:"
            f" {'; '.join(map(str, problems))}",
            node=desired.name,
            hint="repair the other members first",
            problems=problems,
        )
    _stop_local_etcd(files, desired, clock)
    log.debug("Removing etcd member %x, which has lost its data", member.id)
    desired.ensure_not_superseded()
    etcd.remove(member.id)
    _set_data_aside(files, desired)


def _stop_local_etcd(files: MemberFiles, desired: DesiredMember, clock: Clock) -> None:
    """Delete etcd's static Pod manifest, and wait until its peer port is closed."""
    desired.ensure_not_superseded()
    had_manifest = files.remove_manifest()
    if not had_manifest and not files.is_listening():
        return
    wait = Wait(
        "the local etcd to stop",
        STOP_TIMEOUT_S,
        node=desired.name,
        log=LOG_LOCATION,
        code="etcd-stop-timeout",
    )
    still_open = to_notice("its peer port is still open")
    wait_until(wait, lambda: [still_open] if files.is_listening() else [], clock)


def _set_data_aside(files: MemberFiles, desired: DesiredMember) -> str | None:
    desired.ensure_not_superseded()
    return files.move_data_to_backup()


def _add_new_learner(
    etcd: Etcd, files: MemberFiles, desired: DesiredMember, clock: Clock
) -> Changes:
    """Add this host as an etcd learner once that is safe, moving any old data away first."""
    elapsed_s = wait_until(
        _build_addition_wait(desired, desired.timeout),
        lambda: quorum.find_add_problems(etcd.members(), desired.name, desired.peer_url),
        clock,
    )
    # The order matters. A rejection by the quorum check must leave the host unchanged, and the old
    # data must be gone before the member is added, or etcd would start with it.
    _stop_local_etcd(files, desired, clock)
    backup = _set_data_aside(files, desired)
    log.debug("Adding %r as an etcd learner at %r", desired.name, desired.peer_url)
    retry_until(
        _build_addition_wait(desired, desired.timeout - elapsed_s),
        lambda: try_add(etcd, desired.name, desired.peer_url, desired.ensure_not_superseded),
        clock,
    )
    _configure_to_join(etcd.members(), files, desired)
    changes: Changes = {"added": f"{desired.name} as a learner at {desired.peer_url}"}
    if backup:
        changes["set aside"] = backup
    return changes


def _build_addition_wait(desired: DesiredMember, timeout_s: float) -> Wait:
    return Wait(
        f"the etcd cluster to accept {desired.name} as a learner",
        timeout_s,
        node=desired.name,
        hint=GUARD_HINT,
        log=LOG_LOCATION,
        error=QuorumError,
    )


def _try_promote(etcd: Etcd, files: MemberFiles, desired: DesiredMember) -> bool | Pending:
    def before_promotion() -> None:
        # Write the configuration that forbids a start without data first. Otherwise a run that is
        # killed in between would leave a voter that etcd could start on a wiped disk.
        _forbid_start_without_data(files, desired)
        desired.ensure_not_superseded()

    def validate(members: Sequence[Member], member: Member) -> None:
        _validate_data(desired, members, member, files)

    return try_promote(etcd, desired.peer_url, before_promotion, desired.max_lag, validate)


def _remove_unstarted_learner(etcd: Etcd, desired: DesiredMember) -> None:
    """Remove this host's learner from etcd if it never started.

    This is cleanup after a failed promotion, so a conflict or an unreachable etcd is ignored: it
    must not hide the original error.
    """
    with suppress(ConflictError, UnreachableError):
        member = find_by_peer_url(etcd.members(), desired.peer_url)
        if member is not None and member.learner and not _has_started(member):
            log.debug("Removing etcd learner %x, which never started", member.id)
            desired.ensure_not_superseded()
            etcd.remove(member.id)


def _configure_first_member(files: MemberFiles, desired: DesiredMember) -> Changes:
    """Configure etcd to bootstrap a new cluster, unless the host may have data of an old one."""
    if files.has_config():
        return {}
    if files.has_data():
        raise QuorumError(
            f"a new etcd cluster was requested, but {files.data} holds data of an earlier one",
            code="etcd-data-exists",
            node=desired.name,
            hint="restore that cluster, or move the directory away by hand",
        )
    if mount_point := files.find_missing_mount():
        raise QuorumError(
            f"a new etcd cluster was requested, but {mount_point} is not mounted, and may have the"
            " data of an earlier one",
            code="etcd-data-not-mounted",
            node=desired.name,
            hint="mount it, or remove it from /etc/fstab",
        )
    _write_config(files, desired, {desired.name: [desired.peer_url]}, "new")
    return {"configured": "a new cluster with one member"}


def _configure_to_join(
    members: Sequence[Member], files: MemberFiles, desired: DesiredMember
) -> None:
    started_members = [member for member in members if _has_started(member) and member.peer_urls]
    if not started_members:
        raise DeadlineError(
            "the member list contains no started member",
            code="etcd-no-started-member",
            node=desired.name,
            log=LOG_LOCATION,
        )
    initial_cluster: dict[str, Sequence[str]] = {desired.name: [desired.peer_url]}
    for member in started_members:
        if desired.peer_url in member.peer_urls:
            continue
        # etcd groups the URLs by name, and matches each group with one member. Member names need
        # not be unique, so a duplicate is replaced with the member's ID.
        name = f"{member.id:x}" if member.name in initial_cluster else member.name
        initial_cluster[name] = member.peer_urls
    _write_config(files, desired, initial_cluster, "existing")


def _forbid_start_without_data(files: MemberFiles, desired: DesiredMember) -> None:
    """Configure etcd so that it cannot start with an empty data directory.

    The new configuration lists the member as the only one of an ``existing`` cluster. etcd
    ignores that while it has data, and refuses to start when it has none. Otherwise the kubelet
    would start the member on a wiped disk under its old ID, and acknowledged writes could be lost.
    """
    initial_cluster = {desired.name: [desired.peer_url]}
    if files.read_config() != _build_config(desired, initial_cluster, "existing"):
        _write_config(files, desired, initial_cluster, "existing")


def _write_config(
    files: MemberFiles,
    desired: DesiredMember,
    initial_cluster: InitialCluster,
    state: InitialClusterState,
) -> None:
    log.debug("Configuring etcd for the %s cluster %r", state, sorted(initial_cluster))
    desired.ensure_not_superseded()
    files.write_config(_build_config(desired, initial_cluster, state))


def _build_config(
    desired: DesiredMember, initial_cluster: InitialCluster, state: InitialClusterState
) -> dict[str, object]:
    peers = [f"{name}={url}" for name in sorted(initial_cluster) for url in initial_cluster[name]]
    return {
        **desired.base_config,
        "name": desired.name,
        "initial-cluster": ",".join(peers),
        "initial-cluster-state": state,
    }


def _build_tls_config(certificate: str) -> dict[str, object]:
    return {
        "trusted-ca-file": f"{PKI_DIRECTORY}/ca.crt",
        "cert-file": f"{PKI_DIRECTORY}/{certificate}.crt",
        "key-file": f"{PKI_DIRECTORY}/{certificate}.key",
        "client-cert-auth": True,
    }
