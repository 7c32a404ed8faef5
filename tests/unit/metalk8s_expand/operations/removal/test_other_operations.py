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
