"""A real etcd alarm is reported once, blocks every change, and is cleared by the suggested fix."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Alarm
from metalk8s_expand.platform.errors import QuorumError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from tests.integration.apiserver import ApiServer
from tests.integration.etcd_host import Host, is_up, voters
from tests.timing import eventually

pytestmark = pytest.mark.slow

QUOTA, VALUE = 4_000_000, "x" * 100_000


def fill(host: Host, members: list[Host]) -> None:
    """Restart the member with a small quota, and write until it raises the alarm NOSPACE."""
    host.power_off()
    host.files.config.write_text(
        host.files.config.read_text() + f"\nquota-backend-bytes: {QUOTA}\n"
    )
    host.power_on()
    eventually("three healthy voters", is_up(host, members))
    for number in range(2 * QUOTA // len(VALUE)):
        result = host.ctl("put", f"key-{number}", VALUE)
        if "database space exceeded" in result.stderr:
            return
        assert result.returncode == 0, result.stderr
    raise AssertionError("the quota was never reached")


@pytest.mark.full
def test_nospace_alarm_is_reported_once_and_the_suggested_fix_works(trio: list[Host]) -> None:
    a, b, c = trio[:3]
    fill(c, trio[:3])
    [full_member_id] = [member.id for member in c.members() if member.name == c.name]
    eventually(
        "every member reports the alarm",
        lambda: all(member.alarms == (Alarm(full_member_id, "NOSPACE"),) for member in a.members()),
    )
    assert voters(a) == sorted(host.name for host in (a, b, c))
    [problem] = quorum.find_health_problems(a.members())
    assert problem.text.startswith(
        f"etcd has the alarm NOSPACE of member {c.name} ({full_member_id:x}): "
    )

    with pytest.raises(QuorumError) as refused:
        trio[3].add(trio[:3], timeout=1.0)
    assert problem in refused.value.problems

    status = json.loads(c.ctl("endpoint", "status", "-w", "json").stdout)[0]["Status"]
    endpoints = "--endpoints=" + ",".join(f"https://{host.address}:2379" for host in (a, b, c))
    for command in (
        ("compact", str(status["header"]["revision"])),
        (endpoints, "defrag"),
        ("alarm", "disarm"),
    ):
        result = c.ctl(*command)
        assert result.returncode == 0, result.stderr
    assert quorum.find_health_problems(a.members()) == []
    c.put("key", "value")


@pytest.mark.full
def test_write_to_the_api_names_the_full_etcd(single: list[Host], tmp_path: Path) -> None:
    host = single[0]
    server = ApiServer(host, tmp_path / "api")
    try:
        kube = Kube.from_kubeconfig(str(server.wait().admin))
        fill(host, [host])
        eventually("the API reads from etcd again", lambda: kube.get_text("/readyz")[0] == 200)
        with pytest.raises(UnreachableError) as caught:
            kube.create_node({"metadata": {"name": "w-1"}})
    finally:
        server.stop()
    assert (caught.value.code, caught.value.cause) == ("api-error", "etcd-out-of-space")
