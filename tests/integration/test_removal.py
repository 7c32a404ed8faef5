"""Test removing an etcd member with a real etcd: leadership, the quorum guard and a whole run."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.snapshot_policy import SnapshotSettings
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.commands.remove_node import RemoveNode
from metalk8s_expand.operations.registration import ownership_record
from metalk8s_expand.operations.registration.ownership_store import has_record, load_records
from metalk8s_expand.operations.removal import etcd_steps, host_reset
from metalk8s_expand.operations.removal.planning import discovery
from metalk8s_expand.operations.removal.request import RemovalOptions, RemovalRequest
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import ConflictError, QuorumError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.messages import Notice
from metalk8s_expand.runs import context
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.lines import NOTHING_TO_DO
from metalk8s_expand.runs.output.progress import Progress
from tests.fakes.journal import watch_writer
from tests.fakes.keys import FakeKeys
from tests.fakes.lock import FakeLock
from tests.fakes.minions import FakeMinions
from tests.fakes.removal import removal_of, run_step
from tests.integration.apiserver import ApiServer
from tests.integration.etcd_host import Host, is_up, voters
from tests.simulation import library
from tests.simulation.cluster import STANDALONE, Cluster
from tests.timing import eventually


def by_leadership(trio: list[Host]) -> tuple[Host, Host, Host]:
    """Return the leader first, then the followers."""
    first, second, third = sorted(trio[:3], key=lambda host: not host.leads())
    return first, second, third


def test_leader_transfers_leadership_before_removal(trio: list[Host]) -> None:
    leader, second, third = by_leadership(trio)
    etcd = second.etcd([third], own=True)
    second.put("before", "kept")
    removal = removal_of(etcd, leader.name)
    assert run_step(etcd_steps.transfer_leadership, removal) != NOTHING_TO_DO
    assert not leader.leads()
    assert run_step(etcd_steps.transfer_leadership, removal) == NOTHING_TO_DO
    assert run_step(etcd_steps.remove_member, removal) != NOTHING_TO_DO
    eventually("two voters", lambda: voters(second) == sorted([second.name, third.name]))
    assert run_step(etcd_steps.remove_member, removal) == NOTHING_TO_DO
    assert third.get("before") == "kept"


def test_dead_member_is_removed_and_second_removal_is_rejected(trio: list[Host]) -> None:
    leader, second, third = by_leadership(trio)
    third.power_off()
    etcd = leader.etcd([second], own=True)
    with pytest.raises(QuorumError, match="would have 2 voters and need 2 healthy"):
        wait_until(Wait("the guard", 1.0, error=QuorumError), lambda: guard(etcd, second), Clock())
    assert run_step(etcd_steps.remove_member, removal_of(etcd, third.name)) != NOTHING_TO_DO
    eventually("two healthy voters", is_up(leader, [leader, second]))


def guard(etcd: Any, host: Host) -> list[Notice]:
    """Return the problems that the guard reports right before the change."""
    members = etcd.members()
    [member] = [member for member in members if member.name == host.name]
    return quorum.find_remove_problems(members, member.id)


@pytest.mark.full
def test_cluster_of_two_members_shrinks_to_single_member(trio: list[Host]) -> None:
    leader, second, third = by_leadership(trio)
    etcd = leader.etcd([], own=True)
    for host in (third, second):
        run_step(etcd_steps.remove_member, removal_of(etcd, host.name))
        host.power_off()
        host.wipe()
    assert voters(leader) == [leader.name]
    assert guard(etcd, leader)


@pytest.mark.full
def test_member_removed_and_wiped_joins_again_immediately(trio: list[Host]) -> None:
    leader, second, third = by_leadership(trio)
    etcd = leader.etcd([second], own=True)
    run_step(etcd_steps.remove_member, removal_of(etcd, third.name))
    third.power_off()
    third.wipe()
    third.files.config.unlink()
    third.manifest.unlink()
    third.power_on()
    third.files.data.mkdir()
    third.deploy([leader, second])
    assert voters(leader) == [host.name for host in sorted(trio[:3], key=lambda host: host.name)]


def test_two_members_leave_in_one_run_with_the_leader_last(
    trio: list[Host], tmp_path: Path, patches: ExitStack
) -> None:
    leader, staying, follower = by_leadership(trio)
    # Only etcd is real, and it needs real waits.
    etcd, post = staying.etcd([staying], own=True), Etcd.post
    patches.enter_context(library.connect(uses_threads=True))
    patches.enter_context(mock.patch.object(Etcd, "post", post))
    patches.enter_context(mock.patch.object(ClusterContext, "connect_etcd", return_value=etcd))
    cluster = Cluster(tmp_path, STANDALONE)
    cluster.on_tick = lambda: time.sleep(0.3)
    for host in (leader, follower):
        cluster.install(host.name, "master")

    report = cluster.remove([leader.name, follower.name])

    assert (report["retcode"], report["removed_nodes"]) == (0, [follower.name, leader.name])
    assert voters(staying) == [staying.name]


# A whole removal; only the host and Salt's keys are fakes.

SAID: dict[str, Any] = {
    "machine_id": "m", "names": [], "master_key": "", "authority": False, "api_server": False,
    "services": [], "traces": [], "containers": 0,
}  # fmt: skip


@pytest.fixture(
    params=['{"labels":["a"],"taints":[],"uid":""}', "{oops"], ids=["record", "damaged record"]
)
def cluster(trio: list[Host], tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Kube]:
    """Create a Node for each of three members; the API server uses the first member's etcd."""
    (tmp_path / "api").mkdir()
    server = ApiServer(trio[0], tmp_path / "api")
    try:
        server.wait()
        kube = Kube.from_kubeconfig(str(server.admin))
        for host in trio[:3]:
            labels = dict.fromkeys(roles.format_label_keys(("master", "etcd")), "")
            kube.create_node({"metadata": {"name": host.name, "labels": labels}})
            status = {
                "conditions": [{"type": "Ready", "status": "True"}],
                "nodeInfo": {"machineID": "m"},
                "addresses": [{"type": "InternalIP", "address": host.address}],
            }
            kube.merge_patch(f"/api/v1/nodes/{host.name}/status", {"status": status})
        eventually("kube-system", lambda: kube.get("/api/v1/namespaces/kube-system"))
        namespace, name = ownership_record.LEGACY_CONFIG_MAP
        record = {
            "metadata": {"name": name},
            "data": {trio[2].name: request.param, "other": "{}"},
        }
        kube.create_config_map(namespace, record)
        yield kube
    finally:
        server.stop()


def test_removal_executes_all_steps_and_second_removal_is_empty(
    cluster: Kube, trio: list[Host], tmp_path: Path
) -> None:
    leaving, others = trio[2], trio[:2]
    calls: list[str] = []

    def ask(world: Any, settings: Any, node: NodeSpec, mode: str, *_: object) -> dict[str, Any]:
        if mode == host_reset.INSPECT:
            return (
                SAID
                if "reset" in calls
                else {
                    **SAID,
                    "names": [node.name],
                    "services": ["kubelet"],
                    "api_server": not calls,
                }
            )
        calls.append(mode)
        if mode == host_reset.RESET:
            leaving.power_off()
        return {"changes": [mode], "left": [], "failed": [], "refused": ""}

    with mock.patch.object(host_reset, "run_action", ask):
        master_keys = FakeKeys({leaving.name: ("minions", "key")})
        no_files = mock.Mock(**{"has_sls.return_value": False, "saltenvs.return_value": []})
        with (
            mock.patch.object(ClusterContext, "files", no_files),
            mock.patch.object(ClusterContext, "keys", return_value=master_keys),
            mock.patch.object(ClusterContext, "minions", return_value=FakeMinions()),
            mock.patch.object(discovery, "find_api_server_problems", return_value=[]),
            mock.patch.object(
                discovery,
                "connect_to_remaining_members",
                lambda *_: others[0].etcd(others, own=True),
            ),
        ):
            declared = Settings(
                nodes={
                    leaving.name: NodeSpec(
                        leaving.name, "2", ("master", "etcd"), (), address=leaving.address
                    )
                },
                etcd_snapshot=SnapshotSettings(directory=str(tmp_path / "snapshots")),
            )
            world = ClusterContext(
                {"id": "lab_master", "cachedir": str(tmp_path), "pki_dir": str(tmp_path)}, cluster
            )

            with mock.patch.object(context.etcd_snapshot, "take_etcd_snapshot", return_value=None):

                def remove(options: RemovalOptions) -> dict[str, Any]:
                    action, clock = RemoveNode(RemovalRequest((leaving.name,), options)), Clock()
                    lock: Any = FakeLock(clock)
                    journal: Any = watch_writer()
                    progress = Progress(world.opts, clock)
                    run = RunContext(
                        world, clock, progress, lock, journal, str, action.build_command
                    )
                    [result] = action.execute(run, declared)
                    return {**result.report.as_dict(), "unchanged": result.is_unchanged}

                with pytest.raises(ConflictError, match="refused"):
                    remove(RemovalOptions(force=True))
                assert sorted(voters(others[0])) == sorted(host.name for host in trio[:3])
                outcome = remove(RemovalOptions())
                [report] = outcome["nodes"]
                assert report["ok"], report["error"]
                assert outcome["retcode"] == 0, outcome["notes"]
                step_names = [
                    step["name"] for step in report["steps"] if step["name"] != "leadership"
                ]
                assert step_names == [
                    "guard",
                    "cordon",
                    "drain",
                    "api_server",
                    "member",
                    "retire",
                    "key",
                    "node",
                ]
                assert calls == ["stop_api_server", "reset"]
                assert sorted(voters(others[0])) == sorted(host.name for host in others)
                assert cluster.node(leaving.name) is None
                assert list(load_records(cluster, None)[0]) == ["other"]
                assert not has_record(cluster, leaving.name)
                again = remove(RemovalOptions())
                assert again["unchanged"]
                assert calls == ["stop_api_server", "reset"]
