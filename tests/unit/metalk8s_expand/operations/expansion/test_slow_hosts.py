"""A slow host is reported and waited for."""

import mock
import pytest

from metalk8s_expand.operations.expansion.host_watch import UNRESPONSIVE_MINION
from metalk8s_expand.platform.salt.orchestration_result import NO_RESPONSE
from metalk8s_expand.runs.output.progress import Progress
from tests.simulation.machines import ETCD, MINION


@pytest.mark.parametrize(("timeout", "retcode"), [(300, 8), (900, 0)])
def test_learner_gets_the_configured_time(metalk8s, timeout, retcode):
    metalk8s.declare("cp-1", etcd_starts=False)
    metalk8s.pillar["learner_timeout"] = timeout

    def finish_copy():
        metalk8s.behaviors["cp-1"].etcd_starts = True
        metalk8s.start("cp-1", ETCD)

    metalk8s.after(800, finish_copy)
    report = metalk8s.expand()

    assert report["retcode"] == retcode
    if retcode:
        assert "learner_timeout" in report["nodes"][0]["error"]["hint"]


@pytest.mark.parametrize(("silence_s", "reports"), [(30, 0), (60, 1), (250, 1)])
def test_silent_minion_is_reported_early_and_does_not_fail(metalk8s, silence_s, reports):
    metalk8s.declare("w-1", install_s=300)
    metalk8s.prepare()
    states = iter([["Run the highstate"]])
    metalk8s.master.pop_started_states = lambda jid: next(states, [])
    run_job = metalk8s.minions.run_job

    def respond(*args, **kwargs):
        jobs = metalk8s.deployments_of("w-1")
        is_silent = jobs and metalk8s.clock.time < jobs[0].started + silence_s
        return {} if is_silent else run_job(*args, **kwargs)

    metalk8s.minions.run_job = respond
    with mock.patch.object(Progress, "__call__") as progress:
        assert metalk8s.expand()["retcode"] == 0

    assert progress.mock_calls.count(mock.call("w-1", "deploy", UNRESPONSIVE_MINION)) == reports


def test_dead_minion_fails_when_salt_gives_up_and_the_same_command_resumes(metalk8s):
    metalk8s.declare("w-1", install_s=270, fails_in_highstate="Run failed on minions: w-1")

    def lose_host():
        for job in metalk8s.deployments_of("w-1"):
            metalk8s.stop("w-1", MINION)
            if job.result:
                # Salt substitutes False for the return of a minion that it gave up on.
                [state] = job.result["data"]["boot_master"].values()
                state["changes"] = {"out": "highstate", "ret": {"w-1": False}}

    with mock.patch.object(metalk8s, "on_tick", lose_host):
        report = metalk8s.expand()

    error = report["nodes"][0]["error"]
    assert (report["retcode"], error["code"]) == (8, "orchestration-failed")
    assert f"on w-1: {NO_RESPONSE}" in error["problems"][0]
    assert "journalctl --unit salt-minion" in error["hint"]

    metalk8s.start("w-1", MINION)
    metalk8s.declare("w-1")
    assert (metalk8s.expand()["retcode"], len(metalk8s.deployments_of("w-1"))) == (0, 2)
