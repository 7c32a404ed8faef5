"""Collect the returns of every machine that has a minion ID, also from a prefetched job."""

from datetime import datetime, timezone
from types import SimpleNamespace

import mock
import pytest
from salt.exceptions import SaltClientError

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform.salt import minions
from tests.fakes.clock import FakeClock

PING = "test.ping"


class Master:
    """Each job returns at the times in ``arrivals``, between the events of other jobs."""

    def __init__(self):
        self.clock = FakeClock()
        self.arrivals = [(0.1, "a"), (0.2, "b")]
        # The targets of each job so far.
        self.published = []
        self.open_clients = 0
        # How long the event bus takes to deliver an event.
        self.lag_s = 0.0
        # The number of reads that find the queue empty although it is not.
        self.missed_reads = 0
        # The number of reads so far that have waited for an event in vain.
        self.empty_reads = 0

    def connect(self, c_path):
        self.open_clients += 1
        events = []

        def run_job(targets, *arguments, **keywords):
            self.published.append(targets)
            for seconds, name in self.arrivals:
                time = self.clock.now() + seconds
                stamp = datetime.fromtimestamp(time, timezone.utc).replace(tzinfo=None).isoformat()
                data = {"id": name, "return": seconds, "_stamp": stamp}
                events.extend(
                    (time, {"tag": f"salt/job/{jid}/ret/{name}", "data": data}) for jid in (7, 8, 1)
                )
            return {"jid": 1}

        def get_event(wait, full):
            if self.missed_reads:
                self.missed_reads -= 1
                return None
            if events and events[0][0] + self.lag_s <= self.clock.now():
                return events.pop(0)[1]
            self.empty_reads += 1
            return None

        def cmd_iter_no_block(targets, *arguments, **keywords):
            self.published.append(targets)
            yield {name: {"ret": "again"} for name in targets}

        def destroy():
            self.open_clients -= 1

        event = SimpleNamespace(get_event=get_event, destroy=destroy)
        return SimpleNamespace(run_job=run_job, cmd_iter_no_block=cmd_iter_no_block, event=event)


@pytest.fixture
def master():
    master = Master()
    clock = master.clock
    time = SimpleNamespace(time=clock.now, monotonic=clock.monotonic, sleep=clock.sleep)
    with (
        mock.patch.object(minions, "time", time),
        mock.patch.object(minions.Keys, "accepted", return_value=["a", "b"]),
        mock.patch("salt.client.get_local_client", master.connect),
    ):
        yield master
    assert master.open_clients == 0


@pytest.fixture
def cluster(tmp_path):
    return ClusterContext({"conf_file": "master", "pki_dir": str(tmp_path)}, mock.MagicMock())


@pytest.mark.parametrize(
    ("arrivals", "expected"),
    [
        ([(0.1, "a"), (0.2, "b"), (1.9, "a")], {"a": [0.1, 1.9], "b": [0.2]}),
        ([(8.0, "a"), (16.0, "b"), (17.0, "b")], {"a": [8.0], "b": [16.0, 17.0]}),
        ([(0.1, "a"), (0.2, "stranger"), (30.0, "b")], {"a": [0.1]}),
    ],
)
@pytest.mark.parametrize("prefetched_s", [None, 0.01, 1.0, 9.0])
def test_job_outlasts_the_first_return_of_each_minion(
    master, cluster, arrivals, expected, prefetched_s
):
    master.arrivals = arrivals
    with cluster.cache_reads():
        if prefetched_s is not None:
            cluster.minions().prefetch(["a", "b"], PING)
            master.clock.sleep(prefetched_s)
        assert cluster.minions().collect_all_returns(["a", "b"], PING, timeout_s=10) == expected
    assert len(master.published) == 1


def test_lagging_bus_does_not_shorten_the_wait_for_a_second_machine(master, cluster):
    master.lag_s = 3.0
    master.arrivals = [(0.5, "a"), (2.0, "a")]
    assert cluster.minions().collect_all_returns(["a"], PING, timeout_s=10) == {"a": [0.5, 2.0]}


def test_one_empty_read_does_not_end_an_old_job(master, cluster):
    master.arrivals = [(0.1, "a"), (1.0, "a")]
    master.missed_reads = 1
    with cluster.cache_reads():
        cluster.minions().prefetch(["a"], PING)
        master.clock.sleep(12)
        assert cluster.minions().collect_all_returns(["a"], PING, timeout_s=10) == {"a": [0.1, 1.0]}


@pytest.mark.parametrize(("other_work_s", "total_s"), [(1.0, 2.2), (5.0, 5.0)])
def test_wait_for_a_second_machine_overlaps_other_work(master, cluster, other_work_s, total_s):
    started = master.clock.monotonic()
    with cluster.cache_reads():
        cluster.minions().prefetch(["a", "b"], PING)
        master.clock.sleep(other_work_s)
        cluster.minions().collect_all_returns(["a", "b"], PING, timeout_s=10)
    assert master.clock.monotonic() - started == pytest.approx(total_s, abs=0.1)


@pytest.mark.parametrize(
    ("age_s", "expected"),
    [
        (1.0, {"a": 0.1, "b": 0.2}),
        (0.15, {"a": 0.1, "b": "again"}),
        (16.0, {"a": "again", "b": "again"}),
    ],
)
def test_only_minions_without_a_recent_return_are_asked_again(master, cluster, age_s, expected):
    with cluster.cache_reads():
        cluster.minions().prefetch(["a", "b"], PING)
        master.clock.sleep(age_s)
        assert cluster.minions().run_job(["a", "b"], PING, []) == expected
    asked_again = [name for targets in master.published[1:] for name in targets]
    assert asked_again == [name for name, value in expected.items() if value == "again"]


def test_first_returns_need_no_wait_and_hide_no_second_machine(master, cluster):
    master.arrivals = [(0.1, "a"), (0.2, "a"), (0.3, "stranger"), (0.4, "b"), (0.5, "b")]
    with cluster.cache_reads():
        cluster.minions().prefetch(["a", "b"], PING)
        master.clock.sleep(5)

        assert cluster.minions().run_job(["a", "b"], PING, []) == {"a": 0.1, "b": 0.4}
        assert master.empty_reads == 0

        returns = cluster.minions().collect_all_returns(["a", "b"], PING, timeout_s=10)
        assert returns == {"a": [0.1, 0.2], "b": [0.4, 0.5]}


def test_prefetched_job_only_serves_the_same_call_in_its_block(master, cluster):
    with cluster.cache_reads():
        cluster.minions().prefetch(["a"], PING)
        master.clock.sleep(1)
        assert cluster.minions().run_job(["a"], PING, ["argument"]) == {"a": "again"}
        assert cluster.minions().run_job(["a"], "test.other", []) == {"a": "again"}
        assert cluster.minions().collect_all_returns(["a", "b"], PING, 10).keys() == {"a", "b"}
    cluster.minions().prefetch(["a"], PING)
    assert cluster.minions().run_job(["a"], PING, []) == {"a": "again"}


def test_failed_prefetch_is_left_to_the_real_call(master, cluster):
    with cluster.cache_reads():
        with mock.patch("salt.client.get_local_client", side_effect=SaltClientError("down")):
            cluster.minions().prefetch(["a"], PING)
        assert cluster.minions().run_job(["a"], PING, []) == {"a": "again"}


def test_old_job_does_not_stand_in_for_a_failed_prefetch(master, cluster):
    with cluster.cache_reads():
        cluster.minions().prefetch(["a"], PING)
        master.clock.sleep(5)
        with mock.patch("salt.client.get_local_client", side_effect=SaltClientError("down")):
            cluster.minions().prefetch(["a"], PING)
        assert cluster.minions().run_job(["a"], PING, []) == {"a": "again"}
