"""Make a host a voting etcd member: the quorum guard permits its addition and its promotion.

This module queries the members again before each change. A run may have been killed between any two
lines of this file, and the reply to an add or a promote may have been lost although etcd executed
it. Before each change it also checks the fencing epoch: the run may have been frozen between any
two lines, and a newer run may hold the lock.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.clients.clock import Clock, Pending, Wait, retry_until, wait_until
from metalk8s_expand.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.client import PKI, Etcd
from metalk8s_expand.etcd.learner import GUARD_HINT, LOG, try_add, try_promote
from metalk8s_expand.etcd.members import Member, find_by_peer_url, format_client_url
from metalk8s_expand.parsing import addresses
from metalk8s_expand.standalone.etcd_files import METRICS, LearnerStart, LocalServer, MemberFiles

# Every host has it, also one of an IPv6 network.
LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class DesiredMember:
    """The member that a host must become.

    ``base`` is etcd's configuration without the initial cluster. ``admit`` is called right before
    every change. It raises if this run may no longer change the host; see ``fence``.
    """

    name: str
    peer_url: str
    base: Mapping[str, Any]
    new_cluster: bool = False
    timeout: float = 60.0
    start_timeout: float = 120.0
    max_lag: int = 1000
    admit: Callable[[], object] = lambda: None


def build_desired_member(name: str, address: str, **limits: Any) -> DesiredMember:
    """Return the member of a node at an address, with the page's certificate layout.

    ``limits`` are fields of DesiredMember.
    """
    base = {
        "data-dir": "/var/lib/etcd",
        "listen-peer-urls": etcd_members.format_peer_url(address),
        "listen-client-urls": f"{format_client_url(LOOPBACK)},{format_client_url(address)}",
        "listen-metrics-urls": addresses.format_url("http", *METRICS),
        "advertise-client-urls": format_client_url(address),
        "initial-advertise-peer-urls": etcd_members.format_peer_url(address),
        "client-transport-security": {**_tls_files("server"), "client-cert-auth": True},
        "peer-transport-security": {**_tls_files("peer"), "client-cert-auth": True},
        "snapshot-count": 10000,
    }
    return DesiredMember(name, etcd_members.format_peer_url(address), base, **limits)


def predict_changes(etcd: Etcd, files: MemberFiles, wanted: DesiredMember) -> list[str]:
    """Return what ``add_learner`` and ``promote_learner`` would do now, for test=True."""
    if wanted.new_cluster and not etcd.urls:
        return (
            []
            if files.has_config()
            else [f"start a new etcd cluster with {wanted.name} as its only member"]
        )
    members = etcd.members()
    member = _own(members, wanted)
    if member is None:
        return [f"add {wanted.name} as a learner and promote it"]
    if problem := _data_problem(members, member, files):
        return [f"nothing: {problem}"]
    if not member.learner and member.name and not files.has_data():
        return [f"remove {wanted.name}, whose data is lost, and add it again as a learner"]
    return [f"promote {wanted.name}"] if member.learner else []


def add_learner(
    etcd: Etcd, files: MemberFiles, wanted: DesiredMember, clock: Clock
) -> dict[str, Any]:
    """Add the host to the cluster and write its configuration; return the changes, if any.

    Raises QuorumError if the guard refuses within ``wanted.timeout`` seconds.
    """
    if wanted.new_cluster and not etcd.urls:
        return _first_member(files, wanted)
    if not etcd.urls:
        raise QuorumError(
            f"{wanted.name} has no known etcd member to join, and it must not start a second"
            " cluster",
            node=wanted.name,
            hint="check that the control-plane Nodes have the label node-role.kubernetes.io/etcd",
        )
    changes: dict[str, Any] = {}
    members = etcd.members()
    member = _own(members, wanted)
    if member is not None:
        _ensure_its_data(wanted, members, member, files)
        # etcd sets the name of a member when it first starts. Without its data the member would
        # vote for writes that it has lost.
        if member.name and not files.has_data():
            _remove_lost(etcd, files, wanted, member, clock)
            changes["removed"] = f"member {member.id:x}, whose data directory is empty"
            member = None
    if member is None:
        return {**changes, **_add(etcd, files, wanted, clock)}
    found = files.identity()
    if not member.name and found and found[0] != member.id:
        _stop_local(files, wanted, clock)
        changes["set aside"] = _set_aside(files, wanted)
    if not (files.has_data() and files.has_config()):
        changes["configured"] = f"member {member.id:x} of an earlier run"
        _configure(etcd.members(), files, wanted)
    return changes


def promote_learner(
    etcd: Etcd,
    files: MemberFiles,
    wanted: DesiredMember,
    clock: Clock,
    server: LocalServer | None = None,
) -> dict[str, Any]:
    """Wait until the member has started and is in sync, promote it, and seal its configuration.

    ``server`` is the member's process if the kubelet restarts it when it ends: a learner whose
    start waits in vain is restarted once.

    Remove a learner that does not start, since it blocks every later addition. Keep it if a newer
    run is active, since that run may be about to start it.
    """
    before, started = files.read_config(), clock.monotonic()
    was_voter = True
    start = LearnerStart(server, clock, wanted.admit) if server else None

    def attempt() -> bool | Pending:
        nonlocal was_voter
        if start and start.is_starting():
            return Pending(("it starts",))
        result = _try_promote(etcd, files, wanted)
        was_voter = was_voter and not isinstance(result, Pending)
        return result

    wait = Wait(
        f"the etcd member {wanted.name} to be promoted",
        wanted.start_timeout,
        interval=0.3,
        node=wanted.name,
        hint=(
            "read in the log why the member does not start or stay in sync, then run the same"
            " command again"
        ),
        log=LOG,
        error=QuorumError,
    )
    try:
        retry_until(wait, attempt, clock)
    except QuorumError:
        _withdraw_unstarted(etcd, wanted)
        raise
    elapsed = clock.monotonic() - started
    changes = {} if was_voter else {"promoted": f"{wanted.name} is a voter after {elapsed:.1f} s"}
    if start and start.restarted:
        changes["restarted"] = "the learner, whose start waited for an answer that was lost"
    _seal(files, wanted)
    files.record_mount()
    if files.read_config() == before:
        return changes
    return {
        **changes,
        "sealed": "etcd can no longer start this member with an empty data directory",
    }


def _tls_files(certificate: str) -> dict[str, str]:
    return {
        "trusted-ca-file": f"{PKI}/ca.crt",
        "cert-file": f"{PKI}/{certificate}.crt",
        "key-file": f"{PKI}/{certificate}.key",
    }


def _first_member(files: MemberFiles, wanted: DesiredMember) -> dict[str, Any]:
    if files.has_config():
        return {}
    if files.has_data():
        raise QuorumError(
            f"a new etcd cluster was requested, but {files.data} holds data of an earlier one",
            node=wanted.name,
            hint="restore that cluster, or move the directory away by hand",
        )
    if missing := files.unmounted():
        raise QuorumError(
            f"a new etcd cluster was requested, but {missing} is not mounted, and may have the data"
            " of an earlier one",
            node=wanted.name,
            hint="mount it, or remove it from /etc/fstab",
        )
    _write(files, wanted, {wanted.name: [wanted.peer_url]}, "new")
    return {"configured": "a new cluster with one member"}


def _own(members: Sequence[Member], wanted: DesiredMember) -> Member | None:
    return find_by_peer_url(members, wanted.peer_url)


def _ensure_its_data(
    wanted: DesiredMember, members: Sequence[Member], member: Member, files: MemberFiles
) -> None:
    """Raise DeployError if the host has other data, or may have its own on an unmounted disk.

    Only the operator can say whether the data that is not there is lost.
    """
    problem = _data_problem(members, member, files)
    if problem:
        raise DeployError(
            problem,
            node=wanted.name,
            hint=(
                "mount the disk with the data of this member, and run the same command again; if"
                f" that data is lost: {quorum.format_replace_commands(wanted.name)}"
            ),
            log=LOG,
        )


def _data_problem(members: Sequence[Member], member: Member, files: MemberFiles) -> str:
    if not member.name:
        return ""
    if not files.has_data():
        missing = files.unmounted()
        return missing and (
            f"{files.data} has no data of the etcd member {member.title}, and {missing} is not"
            " mounted: the data may be on that disk"
        )
    clusters = [
        other.cluster_id for other in quorum.list_healthy_voters(members) if other != member
    ]
    cluster = next((found for found in clusters if found is not None), None)
    own = files.identity() or (member.id, member.cluster_id)
    if own[0] == member.id and (cluster is None or own[1] in (None, cluster)):
        return ""
    return (
        f"{files.data} has the data of another etcd member ({own[0]:x} of the cluster"
        f" {own[1] or 0:x}), not that of {member.title}"
    )


def _remove_lost(
    etcd: Etcd, files: MemberFiles, wanted: DesiredMember, member: Member, clock: Clock
) -> None:
    """Remove the member that has lost its data. Raises QuorumError if the guard refuses."""
    problems = quorum.find_remove_problems(etcd.members(), member.id)
    if problems:
        raise QuorumError(
            f"member {wanted.name} has lost its data and cannot be removed: " + "; ".join(problems),
            node=wanted.name,
            hint="repair the other members first",
            problems=problems,
        )
    _stop_local(files, wanted, clock)
    wanted.admit()
    etcd.remove(member.id)
    _set_aside(files, wanted)


def _stop_local(files: MemberFiles, wanted: DesiredMember, clock: Clock) -> None:
    wanted.admit()
    if not files.withdraw_manifest() and not files.is_listening():
        return
    wait_until(
        Wait("the local etcd to stop", 60, node=wanted.name, log=LOG),
        lambda: ["its peer port still answers"] if files.is_listening() else [],
        clock,
    )


def _set_aside(files: MemberFiles, wanted: DesiredMember) -> str | None:
    wanted.admit()
    return files.set_aside()


def _add(etcd: Etcd, files: MemberFiles, wanted: DesiredMember, clock: Clock) -> dict[str, Any]:
    elapsed = wait_until(
        _acceptance(wanted, wanted.timeout),
        lambda: _guard_problems(etcd.members(), wanted),
        clock,
    )
    # After the guard agrees, since a refusal must not change the host. Before the addition, since
    # etcd must not start on old data.
    _stop_local(files, wanted, clock)
    stale = _set_aside(files, wanted)
    retry_until(
        _acceptance(wanted, wanted.timeout - elapsed),
        lambda: try_add(etcd, wanted.name, wanted.peer_url, wanted.admit),
        clock,
    )
    _configure(etcd.members(), files, wanted)
    changes = {"added": f"{wanted.name} as a learner at {wanted.peer_url}"}
    return {**changes, "set aside": stale} if stale else changes


def _acceptance(wanted: DesiredMember, timeout: float) -> Wait:
    return Wait(
        f"the etcd cluster to accept {wanted.name} as a learner",
        timeout,
        node=wanted.name,
        hint=GUARD_HINT,
        log=LOG,
        error=QuorumError,
    )


def _guard_problems(members: Sequence[Member], wanted: DesiredMember) -> list[str]:
    return quorum.find_add_problems(members, wanted.name, wanted.peer_url)


def _try_promote(etcd: Etcd, files: MemberFiles, wanted: DesiredMember) -> bool | Pending:
    def seal_and_admit() -> None:
        # Seal it before it votes: a run killed in between must not leave a voter that etcd could
        # start on a wiped disk.
        _seal(files, wanted)
        wanted.admit()

    def validate(members: Sequence[Member], member: Member) -> None:
        _ensure_its_data(wanted, members, member, files)

    return try_promote(etcd, wanted.peer_url, seal_and_admit, wanted.max_lag, validate)


def _withdraw_unstarted(etcd: Etcd, wanted: DesiredMember) -> None:
    """Remove the unstarted learner, best effort: a failure must not hide the original error."""
    with suppress(ConflictError, UnreachableError):
        member = _own(etcd.members(), wanted)
        if member is not None and member.learner and not member.name:
            wanted.admit()
            etcd.remove(member.id)


def _configure(members: Sequence[Member], files: MemberFiles, wanted: DesiredMember) -> None:
    started = [member for member in members if member.name and member.peer_urls]
    # etcd groups the URLs by name, and compares each group with a member. Names may repeat.
    cluster: dict[str, Sequence[str]] = {}
    for member in started:
        if wanted.peer_url not in member.peer_urls:
            is_taken = member.name in cluster or member.name == wanted.name
            cluster[f"{member.id:x}" if is_taken else member.name] = member.peer_urls
    if not started:
        raise DeadlineError("the member list contains no started member", node=wanted.name, log=LOG)
    _write(files, wanted, {**cluster, wanted.name: [wanted.peer_url]}, "existing")


def _seal(files: MemberFiles, wanted: DesiredMember) -> None:
    """Write the member as the only one of an ``existing`` cluster.

    etcd ignores this setting while it has data, and refuses to start without data. Otherwise the
    kubelet would start the member on a wiped disk under its old ID, and acknowledged writes that
    the member no longer has could be lost.
    """
    alone = {wanted.name: [wanted.peer_url]}
    if files.read_config() != _settings(wanted, alone, "existing"):
        _write(files, wanted, alone, "existing")


def _write(
    files: MemberFiles, wanted: DesiredMember, cluster: Mapping[str, Sequence[str]], state: str
) -> None:
    wanted.admit()
    files.write_config(_settings(wanted, cluster, state))


def _settings(
    wanted: DesiredMember, cluster: Mapping[str, Sequence[str]], state: str
) -> dict[str, Any]:
    return {
        **wanted.base,
        "name": wanted.name,
        "initial-cluster": ",".join(
            f"{name}={url}" for name in sorted(cluster) for url in cluster[name]
        ),
        "initial-cluster-state": state,
    }
