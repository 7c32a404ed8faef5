"""Test which of MetalK8s's orchestrations prevent a removal."""

import pytest

from metalk8s_expand.platform.salt.running_jobs import RunnerProcess

BACKUP = "metalk8s.orchestrate.backup.replication"
UPGRADE = "metalk8s.orchestrate.upgrade"


@pytest.mark.parametrize(
    ("arguments", "retcode"),
    [
        (f"{BACKUP} saltenv=metalk8s-2.0", 0),
        (f"mods={BACKUP}", 0),
        (f"{BACKUP} ProcessFunc(x, fun=state.orchestrate jid=1)", 0),
        (f"{BACKUP},{UPGRADE}", 9),
        (f"mods=['{BACKUP}', '{UPGRADE}']", 9),
        (f"site.prepare,{UPGRADE}", 9),
        ("metalk8s.orchestrate.certs.renew", 9),
    ],
)
def test_only_the_backup_replication_may_run_during_a_removal(cluster, arguments, retcode):
    command = ("--state-output=mixed", "state.orchestrate", *arguments.split())
    cluster.master.other_runners.append(RunnerProcess(command, 7))

    assert cluster.remove("cp-1")["retcode"] == retcode


def test_learner_stays_while_its_deployment_runs_without_a_node(metalk8s):
    metalk8s.add("cp-1", "cp-2")
    metalk8s.declare("cp-3", etcd_starts=False)
    metalk8s.run_until_killed("expand", lambda: metalk8s.deployments and metalk8s.member("cp-3"))
    metalk8s.delete_node("cp-3")
    running_jobs = []
    metalk8s.when(
        lambda: not metalk8s.member("cp-3"),
        lambda: running_jobs.extend(metalk8s.master.running_jobs),
    )

    assert metalk8s.remove("cp-1")["retcode"] == 0
    assert (metalk8s.member("cp-3"), running_jobs) == (None, [])
