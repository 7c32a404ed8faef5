"""A repeated ``redeploy=True`` skips its finished nodes only while it has work left."""

import pytest

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize(
    ("names", "expected"), [("w-1,w-2", ["w-1", "w-2"]), ("w-1,w-2,w-3", ["w-2", "w-3"])]
)
def test_request_ends_once_another_has_done_the_rest(metalk8s, names, expected):
    cluster = metalk8s
    cluster.add("w-1", "w-2", "w-3")
    command = f"expand {names} redeploy=True"
    cluster.run_until_killed(command, lambda: "w-2" in cluster.nodes_with("deployment started"))
    cluster.wait(120)
    assert cluster.expand("w-2")["ok"]
    cluster.forget_events()

    assert cluster.run(command)["ok"]

    assert cluster.nodes_with("deployment started") == expected
