"""The overview shows a row if something is wrong, and stays short for a fleet."""

from dataclasses import replace

import pytest

from metalk8s_expand.cluster.etcd.members import Alarm
from metalk8s_expand.operations.status.render import render_configuration, render_health
from metalk8s_expand.operations.status.results import (
    ApiServers,
    Dns,
    EtcdSection,
    Health,
    LockSection,
    NodeCount,
    Overview,
)
from metalk8s_expand.platform.console.text import render_text
from tests.fakes.etcd_members import voter

GOOD = Overview(
    nodes=NodeCount(1, 1),
    roles={"master": NodeCount(1, 1)},
    etcd=EtcdSection(members=[voter(1, is_leader=True, db_size=1)]),
    api_servers=ApiServers(total=1, answering=["cp-1"]),
    dns=Dns(ready=2, wanted=2, nodes=["cp-1"]),
    lock=LockSection(held=False),
    proxies_behind=[],
)
FLEET = [f"w-{number}" for number in range(0, 5000, 2)]


@pytest.mark.parametrize(
    ("change", "row"),
    [
        ({"nodes": NodeCount(5, 4)}, "nodes"),
        ({"etcd": EtcdSection(members=[voter(1, alarms=(Alarm(1, "NOSPACE"),))])}, "etcd"),
        ({"etcd": EtcdSection(unknown="403\x1b")}, "etcd"),
        ({"api_servers": ApiServers(total=1, missing=["cp-1"])}, "API servers"),
        ({"api_servers": ApiServers()}, "API servers"),
        ({"dns": Dns(ready=0, wanted=2)}, "DNS"),
        ({"dns": Dns(ready=1, wanted=2, nodes=["cp-1"])}, "DNS"),
        ({"proxies_behind": FLEET}, "API proxies"),
        ({"lock": LockSection(held=True, alive=False, command="\x1b")}, "lock"),
        ({"lock": LockSection(unknown="403")}, "lock"),
    ],
)
def test_only_the_row_that_is_wrong_is_shown(change, row):
    overview = replace(GOOD, **change)

    blocks = render_health(Health(overview, 1, 1, [], {}, [], [], [], None), verbose=False)

    assert [each[0] for block in blocks for each in block.rows] == [row]
    assert len(render_text(blocks).splitlines()) < 12
    assert "\x1b" not in render_text(blocks)


def test_saltenv_has_its_adjustments_and_the_reason():
    saltenv = {"known": False, "adjustments": {"coredns": "unavailable"}, "reason": "403"}

    text = render_text(render_configuration({"metalk8s-9": saltenv}, {}), 200)

    assert all(part in text for part in ("metalk8s-9", "unknown", "coredns unavailable", "403"))
