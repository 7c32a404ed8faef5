"""Test how a host becomes a voter of a fake etcd that refuses, loses replies and starts slowly, as the real one does."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.deployments.standalone.host import etcd_member, fence
from metalk8s_expand.deployments.standalone.host.local_etcd import MemberFiles, StartupStatus
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import DeployError, QuorumError
from metalk8s_expand.runs.locking.rules import LockLostError
from tests.fakes.etcd_members import ADDRESS, HEALTH_INTERVAL_S, NAME, URL, FakeEtcd, voter
from tests.fakes.etcd_server import FakeServer


class Files(MemberFiles):
    """The real files below a directory; only the peer port is fake."""

    listening = False

    def is_listening(self) -> bool:
        return self.listening


class Scenario:
    """One host, one cluster, one clock."""

    def __init__(self, base: Path, clock: Clock, voters: int = 1) -> None:
        self.clock = clock
        self.etcd: Any = FakeEtcd(*map(voter, range(1, voters + 1)), clock=clock)
        self.files = Files(
            str(base / "data"),
            str(base / "etc" / "etcd.yaml"),
            str(base / "etcd-manifest.yaml"),
            ADDRESS,
        )
        self.files.data.mkdir()
        self.desired = etcd_member.build_desired_member(
            NAME, ADDRESS, timeout=60.0, start_timeout=120.0
        )

    def added(self, **changes: Any) -> dict[str, Any]:
        return etcd_member.add_learner(
            self.etcd, self.files, replace(self.desired, **changes), self.clock
        )

    def promoted(self, server: Any = None) -> dict[str, Any]:
        return etcd_member.promote_learner(self.etcd, self.files, self.desired, self.clock, server)

    def pending(self, **changes: Any) -> list[str]:
        return etcd_member.predict_changes(self.etcd, self.files, replace(self.desired, **changes))

    def started(self) -> None:
        """Simulate that the kubelet has started the member."""
        [own] = [member.id for member in self.etcd.listed.values() if URL in member.peer_urls]
        self.etcd.start(own)
        self.write_data()

    def write_data(self, log: bytes = b"") -> None:
        (self.files.data / "member" / "wal").mkdir(parents=True, exist_ok=True)
        (self.files.data / "member" / "wal" / "0.wal").write_bytes(log)

    @property
    def snapshot(self) -> tuple[Any, ...]:
        """Everything that a run can change."""
        data = sorted(str(path) for path in self.files.data.rglob("*"))
        return (
            dict(self.etcd.listed),
            self.files.read_config(),
            self.files.manifest.exists(),
            data,
        )

    @property
    def cluster(self) -> tuple[str, str]:
        config = self.files.read_config()
        return config["initial-cluster"], config["initial-cluster-state"]


@pytest.fixture
def one(tmp_path: Path, clock: Clock) -> Scenario:
    return Scenario(tmp_path, clock)


@pytest.fixture
def three(tmp_path: Path, clock: Clock) -> Scenario:
    return Scenario(tmp_path, clock, voters=3)


SEALED = (f"{NAME}={URL}", "existing")


def test_fresh_host_is_added_promoted_and_sealed(one: Scenario) -> None:
    assert one.pending() == ["add cp-1 as a learner and promote it"]
    assert one.added() == {"added": f"cp-1 as a learner at {URL}"}
    assert one.cluster == (f"cp-1={URL},m1=https://192.0.2.1:2380", "existing")
    assert one.files.config.stat().st_mode & 0o777 == 0o600
    assert one.pending() == ["promote cp-1"]
    one.started()
    assert "promoted" in one.promoted()
    assert one.etcd.changed == [f"add {URL}", "promote 101"]
    assert one.cluster == SEALED


def test_configuration_is_sealed_before_promotion(one: Scenario) -> None:
    """A run that is killed in between must not leave a voter whose wiped disk could be started."""
    one.added()
    one.started()
    promote, sealed = one.etcd.promote, []

    def watched(member_id: int) -> None:
        sealed.append(one.cluster)
        promote(member_id)

    one.etcd.promote = watched
    one.promoted()
    assert sealed == [SEALED]


def test_unsealed_voter_is_sealed(one: Scenario) -> None:
    one.added()
    one.started()
    one.etcd.start(101, learner=False)
    assert set(one.promoted()) == {"sealed"}
    assert one.cluster == SEALED
    assert one.promoted() == {}


def test_a_second_run_changes_nothing(one: Scenario) -> None:
    one.added()
    one.started()
    one.promoted()
    before = one.files.config.stat().st_mtime_ns
    assert (one.pending(), one.added(), one.promoted()) == ([], {}, {})
    assert one.files.config.stat().st_mtime_ns == before
    assert one.etcd.changed == [f"add {URL}", "promote 101"]


def test_second_run_with_slow_members_changes_nothing(one: Scenario) -> None:
    one.added()
    one.started()
    one.promoted()
    ask = one.etcd.members

    def slowly() -> list[Member]:
        one.clock.sleep(3.0)
        result: list[Member] = ask()
        return result

    one.etcd.members = slowly
    assert one.promoted() == {}


def test_addition_waits_until_etcd_reports_healthy(three: Scenario) -> None:
    three.etcd.refuse_until = three.clock.monotonic() + HEALTH_INTERVAL_S
    assert "added" in three.added()
    assert three.clock.monotonic() - 1000.0 == pytest.approx(HEALTH_INTERVAL_S, abs=1.0)


def test_promotion_waits_while_etcd_is_unresponsive(one: Scenario) -> None:
    one.added()
    one.started()
    one.etcd.down_until = one.clock.monotonic() + 20
    assert "promoted" in one.promoted()


def test_stalled_learner_is_restarted(one: Scenario) -> None:
    """It is not queried before the restart, because a request to its client port would block."""
    one.added()
    one.started()
    server, requests = FakeServer(restarted=StartupStatus()), []
    members = one.etcd.members
    one.etcd.members = lambda: requests.append(server.terminations) or members()
    changes = one.promoted(server)
    assert set(changes) == {"promoted", "restarted", "sealed"}
    assert set(requests) == {1}


@pytest.mark.parametrize(("bytes_per_s", "is_promoted"), [(60_000, True), (1000, False)])
def test_log_entries_count_as_progress_across_a_restart(one, bytes_per_s, is_promoted):
    one.added()
    server, start = FakeServer(), one.clock.monotonic()

    def read_status():
        elapsed = one.clock.monotonic() - start
        if elapsed > 600:
            one.started()
            server.read_status = StartupStatus
        received = 10**9 if elapsed < 5 else int(elapsed * bytes_per_s)
        return StartupStatus(starting=True, received_bytes=received)

    server.read_status = read_status
    with nullcontext() if is_promoted else pytest.raises(QuorumError):
        assert "promoted" in one.promoted(server)


def test_voter_that_has_no_leader_for_a_moment_is_unchanged(one: Scenario) -> None:
    one.added()
    one.started()
    one.promoted()
    server = FakeServer(StartupStatus(starting=True))
    one.clock.sleep = lambda seconds: setattr(server, "state", StartupStatus())  # type: ignore[method-assign]
    assert one.promoted(server) == {}


def test_lost_reply_to_addition_is_tolerated(one: Scenario) -> None:
    one.etcd.lost_replies = ["add"]
    one.added()
    assert one.etcd.changed == [f"add {URL}"]
    assert one.cluster[1] == "existing"


def test_lost_reply_to_promotion_is_tolerated(one: Scenario) -> None:
    one.added()
    one.started()
    one.etcd.lost_replies = ["promote"]
    assert "promoted" in one.promoted()
    assert one.etcd.changed[1:] == ["promote 101"]
    assert one.cluster == SEALED


@pytest.mark.parametrize("with_config", [False, True])
def test_unstarted_learner_of_interrupted_run_is_reused(one: Scenario, with_config: bool) -> None:
    one.added()
    if not with_config:
        one.files.config.unlink()
    assert one.added() == {"configured": "member 65 of an earlier run"}
    assert one.etcd.changed == [f"add {URL}"]
    assert one.cluster == (f"cp-1={URL},m1=https://192.0.2.1:2380", "existing")


def test_started_learner_of_interrupted_run_is_promoted(one: Scenario) -> None:
    one.added()
    one.started()
    assert one.added() == {}
    assert "promoted" in one.promoted()


@pytest.mark.parametrize("learner", [False, True])
def test_member_without_data_never_starts_again(three: Scenario, learner: bool) -> None:
    three.etcd.listed[50] = voter(50, name=NAME, peer_urls=(URL,), learner=learner)
    three.files.write_config({"initial-cluster-state": "existing"})
    three.files.manifest.write_text("a Pod")
    (three.files.data / "member" / "snap").mkdir(parents=True)
    desired = (
        ["promote cp-1"]
        if learner
        else ["remove cp-1, whose data is lost, and add it again as a learner"]
    )
    assert three.pending() == desired
    changes = three.added()
    assert changes["removed"] == "member 32, whose data directory is empty"
    assert three.etcd.changed == ["remove 50", f"add {URL}"]
    assert not three.files.manifest.exists(), "the kubelet would have started it under its old ID"
    assert [path.name.partition("-")[0] for path in three.files.data.iterdir()] == ["stale"]
    assert 50 not in three.etcd.listed


def test_member_without_data_stops_before_removal(three: Scenario) -> None:
    three.etcd.listed[50] = voter(50, name=NAME, peer_urls=(URL,))
    three.files.manifest.write_text("a Pod")
    three.files.listening = True
    with pytest.raises(Exception, match="peer port is still open"):
        three.added()
    assert three.etcd.changed == []


def test_member_without_data_is_kept_if_removal_costs_quorum(three: Scenario) -> None:
    del three.etcd.listed[3]
    three.etcd.listed |= {2: voter(2, False), 50: voter(50, name=NAME, peer_urls=(URL,))}
    with pytest.raises(QuorumError, match="cannot be removed") as error:
        three.added()
    assert error.value.problems
    assert three.etcd.changed == []


def test_member_without_data_is_kept_while_foreign_learner_exists(three: Scenario) -> None:
    """The guard would refuse the replacement, and a member would be missing until an operator repairs the cluster."""
    three.etcd.listed |= {50: voter(50, name=NAME, peer_urls=(URL,)), 60: voter(60, learner=True)}
    three.files.manifest.write_text("a Pod")
    before = three.snapshot
    with pytest.raises(QuorumError, match=r"cannot be removed.*learner from another run"):
        three.added()
    assert three.snapshot == before


def test_data_of_removed_member_is_set_aside(one: Scenario) -> None:
    one.write_data()
    changes = one.added()
    assert set(changes) == {"added", "set aside"}
    assert (Path(changes["set aside"]) / "member" / "wal" / "0.wal").exists()
    assert not one.files.has_data()


def log_of(member: int, cluster: int) -> bytes:
    """Return the beginning of a write-ahead log of etcd: a checksum, then the metadata."""

    def number(value: int) -> bytes:
        return (
            (bytes([value & 0x7F | 0x80]) + number(value >> 7)) if value > 127 else bytes([value])
        )

    metadata = b"\x08" + number(member) + b"\x10" + number(cluster)
    checksum = b"\x08\x04\x10\x00"
    record = b"\x08\x01\x10" + number(987654321) + b"\x1a" + number(len(metadata)) + metadata
    padding = -len(record) % 8
    head = len(record).to_bytes(7, "little") + bytes([0x80 | padding if padding else 0])
    first = len(checksum).to_bytes(7, "little") + b"\x84" + checksum + bytes(4)
    return first + head + record + bytes(padding) + b"\x30"


REPLACE = "salt-run metalk8s_expand.remove_node cp-1 && salt-run metalk8s_expand.expand cp-1"


@pytest.mark.parametrize(
    ("own", "ids"),
    [
        pytest.param({}, (49, 7), id="an old disk of a removed member is back"),
        pytest.param({}, (50, 8), id="the data of an earlier cluster"),
        pytest.param(
            {"cluster_id": 8, "healthy": False}, None, id="it answers for another cluster"
        ),
    ],
)
def test_voter_with_data_of_another_member_is_no_member(
    three: Scenario, own: dict[str, Any], ids: tuple[int, int] | None
) -> None:
    three.etcd.listed[50] = voter(50, name=NAME, peer_urls=(URL,), **own)
    three.write_data(log_of(*ids) if ids else b"no log")
    before = three.snapshot
    for step in (three.added, three.promoted):
        with pytest.raises(DeployError, match="has the data of another etcd member") as error:
            step()
        assert REPLACE in str(error.value)
    assert "has the data of another etcd member" in three.pending()[0]
    assert three.snapshot == before


def test_voter_with_its_own_data_is_unchanged(three: Scenario) -> None:
    three.etcd.listed[50] = voter(50, name=NAME, peer_urls=(URL,))
    three.write_data(log_of(50, 7))
    three.files.write_config({"name": NAME})
    assert three.added() == {}


def test_old_data_of_unstarted_member_is_set_aside(three: Scenario) -> None:
    three.added()
    three.write_data(log_of(49, 7))
    assert set(three.added()) == {"set aside", "configured"}
    assert not three.files.has_data()


def test_member_whose_disk_is_not_mounted_is_kept(three: Scenario) -> None:
    """The empty directory below the mount point says nothing about the data."""
    three.etcd.listed[50] = voter(50, name=NAME, peer_urls=(URL,))
    three.files.write_config({"name": NAME})
    three.files.config.with_name("data-mount").write_text(f"{three.files.data}\n")
    before = three.snapshot
    with pytest.raises(DeployError, match="is not mounted: the data may be on that disk") as error:
        three.added()
    assert REPLACE in str(error.value)
    assert three.snapshot == before


@given(st.binary(max_size=80), st.integers(0, 90))
def test_any_log_has_an_identity_or_none(tmp_path_factory: Any, noise: bytes, at: int) -> None:
    files = MemberFiles(str(tmp_path_factory.getbasetemp() / "any"), "", "", ADDRESS)
    log = files.data / "member" / "wal" / "0.wal"
    log.parent.mkdir(parents=True, exist_ok=True)
    whole = log_of(2**64 - 1, 2**63)
    log.write_bytes(whole[:at] + noise + whole[at:])
    identity = files.read_identity()
    assert identity is None or len(identity) == 2
    assert noise or identity == (2**64 - 1, 2**63)


OBSTACLES: dict[str, Callable[[FakeEtcd], None]] = {
    "a foreign learner": lambda etcd: etcd.listed.update({60: voter(60, learner=True)}),
    "a foreign member that never started": lambda etcd: etcd.listed.update(
        {60: voter(60, name="", healthy=False)}
    ),
    "an unhealthy voter": lambda etcd: etcd.listed.update({3: voter(3, False)}),
    "another cluster": lambda etcd: etcd.listed.update({3: voter(3, cluster_id=8)}),
    "its name elsewhere": lambda etcd: etcd.listed.update({4: voter(4, name=NAME)}),
}


@pytest.mark.parametrize("obstacle", OBSTACLES.values(), ids=OBSTACLES)
def test_guard_refuses_addition(three: Scenario, obstacle: Callable[[FakeEtcd], None]) -> None:
    obstacle(three.etcd)
    with pytest.raises(QuorumError) as error:
        three.added()
    assert error.value.problems
    assert error.value.node == NAME
    assert three.etcd.changed == []
    assert not three.files.has_config(), "there must be nothing that could be started"
    assert three.clock.monotonic() - 1000.0 == pytest.approx(60.0, abs=1.0)


@pytest.mark.parametrize("obstacle", OBSTACLES.values(), ids=OBSTACLES)
def test_refused_addition_does_not_change_host(
    three: Scenario, obstacle: Callable[[FakeEtcd], None]
) -> None:
    obstacle(three.etcd)
    three.write_data()
    three.files.write_config({"name": NAME})
    three.files.manifest.write_text("a Pod")
    before = three.snapshot
    with pytest.raises(QuorumError):
        three.added()
    assert three.snapshot == before


def test_old_data_is_set_aside_before_addition(one: Scenario) -> None:
    """A run that is killed in between must not leave a learner that starts on old data."""
    one.write_data()
    add, there = one.etcd.add_learner, []

    def watched(peer_url: str) -> int:
        there.append(one.files.has_data())
        number: int = add(peer_url)
        return number

    one.etcd.add_learner = watched
    one.added()
    assert there == [False]


def test_addition_keeps_total_timeout(three: Scenario) -> None:
    three.etcd.listed[3] = voter(3, False)
    three.etcd.refuse_until = float("inf")
    ask = three.etcd.members

    def members() -> list[Member]:
        if three.clock.monotonic() > 1040.0:
            three.etcd.listed[3] = voter(3)
        result: list[Member] = ask()
        return result

    three.etcd.members = members
    with pytest.raises(QuorumError, match="unhealthy cluster"):
        three.added()
    assert three.clock.monotonic() - 1000.0 == pytest.approx(60.0, abs=1.0)


def test_guard_permits_addition_once_blocker_is_gone(three: Scenario) -> None:
    three.etcd.listed[3] = voter(3, False)
    ask, requests = three.etcd.members, []

    def members() -> list[Member]:
        requests.append(time.monotonic())
        if len(requests) > 5:
            three.etcd.listed[3] = voter(3)
        result: list[Member] = ask()
        return result

    three.etcd.members = members
    assert "added" in three.added()


def test_a_learner_that_never_starts_is_withdrawn(one: Scenario) -> None:
    one.added()
    with pytest.raises(QuorumError, match="never started") as error:
        one.promoted()
    assert error.value.log is not None
    assert one.etcd.changed == [f"add {URL}", "remove 101"]
    assert "added" in one.added(), "the same command again starts afresh"


@pytest.mark.parametrize("state", [{"healthy": False, "error": "no leader"}, {"applied_index": 1}])
def test_started_learner_that_lags_is_kept_as_learner(one: Scenario, state: dict[str, Any]) -> None:
    one.added()
    one.started()
    one.etcd.start(101, **state)
    with pytest.raises(QuorumError):
        one.promoted()
    assert one.etcd.changed == [f"add {URL}"]
    assert one.cluster != SEALED


def test_original_error_is_kept_if_removal_of_learner_fails(one: Scenario) -> None:
    one.added()
    one.etcd.down_until = float("inf")
    with pytest.raises(QuorumError, match="no etcd member answers"):
        one.promoted()


def test_promotion_of_non_member_is_refused(one: Scenario) -> None:
    with pytest.raises(QuorumError, match="not a member"):
        one.promoted()
    assert one.etcd.changed == []


def test_guard_checks_promotion(three: Scenario) -> None:
    three.added()
    three.started()
    three.etcd.listed[3] = voter(3, False)
    with pytest.raises(QuorumError):
        three.promoted()
    assert three.etcd.changed == [f"add {URL}"]


class TestNewCluster:
    @pytest.fixture
    def alone(self, one: Scenario) -> Scenario:
        one.etcd.urls = ()
        return one

    def test_new_cluster_starts_without_data(self, alone: Scenario) -> None:
        assert alone.pending(new_cluster=True) == [
            "start a new etcd cluster with cp-1 as its only member"
        ]
        assert alone.added(new_cluster=True) == {"configured": "a new cluster with one member"}
        assert alone.cluster == (f"{NAME}={URL}", "new")
        assert (alone.pending(new_cluster=True), alone.added(new_cluster=True)) == ([], {})

    def test_new_cluster_on_old_data_is_refused(self, alone: Scenario) -> None:
        alone.write_data()
        with pytest.raises(QuorumError, match="holds data"):
            alone.added(new_cluster=True)
        assert not alone.files.has_config()

    def test_new_cluster_below_missing_mount_is_refused(self, alone: Scenario) -> None:
        record = alone.files.config.with_name("data-mount")
        record.parent.mkdir()
        record.write_text(str(alone.files.data))
        with pytest.raises(QuorumError, match="is not mounted, and may have the data"):
            alone.added(new_cluster=True)
        assert not alone.files.has_config()

    def test_new_cluster_without_request_is_refused(self, alone: Scenario) -> None:
        with pytest.raises(QuorumError, match="second cluster"):
            alone.added()
        assert not alone.files.has_config()

    def test_host_joins_existing_cluster(self, one: Scenario) -> None:
        assert "added" in one.added(new_cluster=True)
        assert one.cluster[1] == "existing"


def fresh(setting: Scenario) -> None:
    """Leave the host without a member."""


def lost(setting: Scenario) -> None:
    setting.etcd.listed[50] = voter(50, name=NAME, peer_urls=(URL,))
    setting.files.write_config({"initial-cluster-state": "existing"})
    setting.files.manifest.write_text("a Pod")
    (setting.files.data / "member" / "snap").mkdir(parents=True)


def removed(setting: Scenario) -> None:
    setting.write_data()
    setting.files.manifest.write_text("a Pod")


def interrupted(setting: Scenario) -> None:
    setting.etcd.add_learner(URL)


def unsealed(setting: Scenario) -> None:
    setting.etcd.listed[50] = voter(50, name=NAME, peer_urls=(URL,))
    setting.write_data()
    setting.files.write_config({"initial-cluster-state": "existing"})


def unstarted(setting: Scenario) -> None:
    setting.started = lambda: None  # type: ignore[method-assign]


def first(setting: Scenario) -> None:
    setting.etcd.urls = ()
    setting.desired = replace(setting.desired, new_cluster=True)


# The state that a run finds and the changes that it makes.
FOUND: dict[Callable[[Scenario], None], list[str]] = {
    fresh: ["add_learner", "write_config", "write_config", "promote"],
    lost: [
        "remove_manifest",
        "remove",
        "move_data_to_backup",
        "add_learner",
        "write_config",
        "write_config",
        "promote",
    ],
    removed: [
        "remove_manifest",
        "move_data_to_backup",
        "add_learner",
        "write_config",
        "write_config",
        "promote",
    ],
    interrupted: ["write_config", "write_config", "promote"],
    unsealed: ["write_config"],
    unstarted: ["add_learner", "write_config", "remove"],
    first: ["write_config"],
}


class Fenced:
    """A run of epoch 6 on a host where a run of epoch 7 starts at the check of this number, or never."""

    def __init__(
        self, base: Path, clock: Clock, set_up: Callable[[Scenario], None], overtaken_at: int = 0
    ) -> None:
        base.mkdir()
        self.epoch = str(base / "expand-epoch")
        self.setting = Scenario(base, clock, voters=3)
        self.overtaken_at = overtaken_at
        self.asked = 0
        self.at_the_question: tuple[Any, ...] = ()
        self.events: list[str] = []
        set_up(self.setting)
        for thing, name in (
            *(
                (self.setting.files, name)
                for name in ("remove_manifest", "move_data_to_backup", "write_config")
            ),
            *((self.setting.etcd, name) for name in ("remove", "add_learner", "promote")),
        ):
            setattr(thing, name, self._noted(name, getattr(thing, name)))
        self.setting.desired = replace(self.setting.desired, ensure_not_superseded=self._admit)

    def deploy(self) -> None:
        """Run the states in their order."""
        self.setting.added()
        if not self.setting.etcd.urls:
            return
        if not self.setting.files.has_data():
            self.setting.started()
        self.setting.promoted()

    def go_on_as_the_newer(self) -> None:
        self.setting.desired = replace(
            self.setting.desired,
            ensure_not_superseded=lambda: fence.check_fencing_epoch(self.epoch, 7),
        )
        self.deploy()

    def _admit(self) -> None:
        self.asked += 1
        self.events.append("asked")
        if self.asked == self.overtaken_at:
            fence.check_fencing_epoch(self.epoch, 7)
            self.at_the_question = self.setting.snapshot
        fence.check_fencing_epoch(self.epoch, 6)

    def _noted(self, name: str, change: Callable[..., Any]) -> Callable[..., Any]:
        def noted(*arguments: Any) -> Any:
            before = self.setting.snapshot
            try:
                return change(*arguments)
            finally:
                if self.setting.snapshot != before:
                    self.events.append(name)

        return noted


@pytest.mark.parametrize("found", FOUND, ids=lambda found: str(found.__name__))
class TestFence:
    def test_epoch_is_checked_right_before_every_change(
        self, tmp_path: Path, clock: Clock, found: Callable[[Scenario], None]
    ) -> None:
        run = Fenced(tmp_path / "run", clock, found)
        with suppress(QuorumError):
            run.deploy()
        assert [event for event in run.events if event != "asked"] == FOUND[found]
        before = ["", *run.events]
        assert all(
            before[number] == "asked" for number, event in enumerate(run.events) if event != "asked"
        ), run.events

    @pytest.mark.heavy
    def test_run_with_old_epoch_makes_no_further_change(
        self, tmp_path: Path, clock: Clock, found: Callable[[Scenario], None]
    ) -> None:
        undisturbed = Fenced(tmp_path / "undisturbed", clock, found)
        with suppress(QuorumError):
            undisturbed.deploy()
        for number in range(1, undisturbed.asked + 1):
            run = Fenced(tmp_path / f"run-{number}", clock, found, overtaken_at=number)
            with pytest.raises(LockLostError, match="the epoch 6, but a job with the epoch 7"):
                run.deploy()
            assert run.asked == number, "it must end at once"
            assert run.setting.snapshot == run.at_the_question
            if found not in (unstarted, first):
                run.go_on_as_the_newer()
                members = run.setting.etcd.members()
                assert [member.learner for member in members if member.name == NAME] == [False]


def test_configuration_uses_declared_address() -> None:
    base = etcd_member.build_desired_member(NAME, ADDRESS).base_config
    assert base["listen-peer-urls"] == base["initial-advertise-peer-urls"] == URL
    assert base["advertise-client-urls"] == "https://192.0.2.9:2379"
    for side in ("client-transport-security", "peer-transport-security"):
        assert base[side]["client-cert-auth"] is True
        assert base[side]["trusted-ca-file"] == "/etc/kubernetes/pki/etcd/ca.crt"


def receive_database(host: Scenario, size_at: Callable[[float], int]) -> None:
    """Let the learner receive a snapshot, and start after ten minutes."""
    snapshot = host.files.data / "member" / "snap" / "tmp1"
    snapshot.parent.mkdir(parents=True)
    began, sleep = host.clock.monotonic(), host.clock.sleep

    def receive(seconds: float) -> None:
        sleep(30)
        elapsed = host.clock.monotonic() - began
        snapshot.write_bytes(b"x" * size_at(elapsed))
        if elapsed >= 600 and not host.files.has_data():
            host.started()

    host.clock.sleep = receive  # type: ignore[method-assign]


def test_promotion_waits_while_the_database_arrives(one: Scenario) -> None:
    one.added()
    receive_database(one, lambda elapsed: int(elapsed * 10_000))
    assert "promoted" in one.promoted()


@pytest.mark.parametrize(
    "size_at",
    [lambda _: 1_000_000, lambda elapsed: int(elapsed % 90 * 10_000), int],
    ids=["stalled", "starting over", "usual writes"],
)
def test_promotion_times_out_without_progress(one: Scenario, size_at: Any) -> None:
    one.added()
    receive_database(one, size_at)
    with pytest.raises(QuorumError) as error:
        one.promoted()
    assert error.value.code == "etcd-promotion-timeout"
