"""An unready or slow Salt master delays a run, and does not fail it."""

import mock
import pytest
from salt.exceptions import SaltClientError

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform.salt import minions
from metalk8s_expand.platform.salt.no_op_states import OVERRIDES_KEY
from metalk8s_expand.runs import slow_master
from metalk8s_expand.runs.journal.reader import read_journal
from tests.results import error_of
from tests.simulation.cluster import SPARE_ADDRESS, Cluster
from tests.simulation.library import SimulatedContext
from tests.simulation.machines import MINION

pytestmark = pytest.mark.heavy

NO_RETURN = "Minion did not return. [No response]"
JOB_KINDS = [("prepare", "preparations"), ("expand", "deployments")]


@pytest.fixture
def site(tmp_path, child_processes, simulation):
    cluster = Cluster(tmp_path)
    cluster.declare("w-1")
    return cluster


def make_unready(site, seconds):
    site.master.set_ready(False)
    end = site.clock.time + seconds
    site.when(lambda: site.clock.time >= end, lambda: site.master.set_ready(True))


def test_job_that_found_no_ready_repository_is_repeated(site):
    behavior = site.behaviors["w-1"]
    behavior.fails_in_highstate = "TemplateError: No Ready repositories endpoint available"
    site.when(
        lambda: len(site.deployments) == 2, lambda: vars(behavior).update(fails_in_highstate="")
    )

    assert site.expand()["retcode"] == 0
    assert len(site.deployments) == 2


@pytest.mark.parametrize(("function", "jobs"), JOB_KINDS)
class TestUnreadyPod:
    def test_no_job_starts_before_it_is_ready(self, site, function, jobs):
        make_unready(site, 200)

        assert site.call(function)["retcode"] == 0
        assert len(getattr(site, jobs)) == 1

    def test_job_that_it_has_failed_is_repeated(self, site, function, jobs):
        site.when(lambda: getattr(site, jobs), lambda: make_unready(site, 200))

        assert site.call(function)["retcode"] == 0
        assert len(getattr(site, jobs)) == 2

    def test_error_names_the_pod_if_it_stays_unready(self, site, function, jobs):
        site.when(lambda: getattr(site, jobs), lambda: site.master.set_ready(False))

        [node] = site.call(function)["nodes"]

        assert node["error"]["code"] == "service-not-ready"
        assert "Jinja" not in str(node)
        site.master.set_ready(True)
        assert site.call(function)["retcode"] == 0


def test_hosts_that_wait_for_the_master_share_their_lines(site):
    site.declare("w-2")
    site.declare("w-3")
    make_unready(site, 50)

    assert site.prepare()["retcode"] == 0
    # One at the start, and one each after 15 and 30 seconds.
    assert sum("salt-master" in line.text for line in read_journal(site.kube).lines) == 3


def test_replacement_removes_nothing_while_the_master_is_unready(site):
    site.add("w-1")
    site.declare_like("w-1", "w-1", address=SPARE_ADDRESS)
    site.master.set_ready(False)

    assert error_of(site.replace("w-1"))["code"] == "service-not-ready"
    assert site.changes == []


def test_step_waits_for_a_job_that_salt_has_given_up_on(site):
    site.behaviors["w-1"].fails_in_preparation = NO_RETURN
    site.minions.answers["w-1", "saltutil.running"] = [{"fun": "state.sls", "jid": "1"}]

    def finish_job():
        site.behaviors["w-1"].fails_in_preparation = ""
        site.minions.answers.clear()

    site.after(250, finish_job)

    assert site.prepare()["retcode"] == 0
    assert len(site.preparations) == 2


@pytest.mark.parametrize(
    ("failure", "attempts"),
    [(NO_RETURN, 4), ("Exception getting pillar.", 4), ("No space left on device", 1)],
)
def test_only_timeouts_are_retried_and_only_a_few_times(site, failure, attempts):
    site.behaviors["w-1"].fails_in_preparation = failure

    assert (site.prepare()["retcode"], len(site.preparations)) == (8, attempts)


def test_minion_that_stays_down_is_not_retried(site):
    site.when(lambda: site.nodes_with("minion installed"), lambda: site.stop("w-1", MINION))

    assert (site.prepare()["retcode"], len(site.preparations)) == (8, 1)


def test_jobs_of_the_node_get_a_long_timeout(site):
    site.prepare()
    site.expand()

    states = dict(site.preparations[0].options["states"])
    overrides = site.deployments[0].options[OVERRIDES_KEY]
    assert {"timeout": 300} in states["Set grains"]["salt.state"]
    assert overrides["Set grains"] == {"timeout": 300}
    assert "timeout" not in overrides["Refresh the mine"]


@pytest.mark.parametrize(("timeouts", "retcode"), [(20, 0), (1000, 4)])
def test_own_job_is_published_again_while_the_workers_are_stalled(site, timeouts, retcode):
    responses = [
        *[SaltClientError("Salt request timed out.")] * timeouts,
        *[mock.MagicMock()] * 100,
    ]

    def connect(context, resends=True):
        ClusterContext.minions(context, resends).send_job(["boot"], "test.ping", [], 0)
        return site.minions

    with (
        mock.patch.object(minions, "JobReturns", side_effect=responses),
        mock.patch.object(SimulatedContext, "minions", connect),
    ):
        assert site.prepare()["retcode"] == retcode


def test_dead_ca_minion_is_not_taken_for_a_slow_master(site):
    site.behaviors["w-1"].fails_in_highstate = "ca_server did not respond"
    site.when(lambda: site.deployments, lambda: site.stop("boot", MINION))

    assert (site.expand()["retcode"], len(site.deployments)) == (8, 1)


def count_most_at_once(jobs, since):
    later = [job for job in jobs if job.started >= since]
    return max(sum(o.started <= job.started < o.ended for o in later) for job in later)


@pytest.mark.parametrize("function", ["prepare", "expand"])
def test_overloaded_master_gets_fewer_jobs_at_a_time(site, function):
    names = [f"w-{number}" for number in range(1, 6)]
    site.declare(*names)

    def time_out_under_load():
        running = [job for job in site.preparations if job.result is None]
        if len(running) > 2:
            for job in running:
                site.behaviors[job.node].fails_in_preparation = NO_RETURN
        for name in set(names) - {job.node for job in running}:
            site.behaviors[name].fails_in_preparation = ""

    site.on_tick = time_out_under_load

    assert site.call(function)["retcode"] == 0
    first_round = site.preparations[: len(names)]
    assert count_most_at_once(site.preparations, max(job.ended for job in first_round)) <= 3


def test_one_slow_host_does_not_slow_the_others(site):
    site.declare(*(f"w-{number}" for number in range(2, 22)))
    site.behaviors["w-1"].fails_in_preparation = NO_RETURN

    assert site.prepare(max_parallel=4)["retcode"] == 8
    assert count_most_at_once(site.preparations, site.preparations[-8].started) == 4


@pytest.mark.parametrize(("event", "retcode"), [("request_stop", 10), ("lose_lock", 9)])
def test_job_that_has_waited_for_the_master_starts_only_if_the_run_goes_on(site, event, retcode):
    site.add("w-1", "w-2", "w-3")
    site.declare("cp-1", "w-4")
    site.prepare()
    site.when(
        lambda: site.deployments and site.clock.time > site.deployments[0].started + 3,
        getattr(site, event),
    )

    with mock.patch.object(slow_master, "math", mock.Mock(inf=1)):
        waiting = site.expand()["nodes"][-1]

    assert (waiting["error"]["retcode"], len(site.deployments)) == (retcode, 1)
