"""The preflight runs MetalK8s's own checks on prepared hosts."""

from __future__ import annotations

import pytest

from metalk8s_expand.platform.errors import PreflightError
from tests.simulation.cluster import Cluster


@pytest.fixture
def cluster(tmp_path, simulation):
    """Return a cluster in which w-1 and w-2 are prepared, and w-1 has since become unfit."""
    cluster = Cluster(tmp_path)
    cluster.declare("w-1", "w-2", "w-3")
    assert cluster.prepare("w-1,w-2")["retcode"] == 0
    cluster.minions.answers["w-1", "metalk8s_checks.node"] = "docker is installed"
    return cluster


@pytest.mark.heavy
def test_failure_stops_the_run_before_any_change(cluster):
    result = cluster.expand()
    assert result["retcode"] == PreflightError.retcode
    [problem] = result["error"]["problem_details"]
    assert (problem["code"], problem["node"]) == ("deployment", "w-1")
    checked = [names for names, function, _ in cluster.minions.asked if "checks" in function]
    assert checked == [["w-1", "w-2"]]
    assert list(cluster.kube.nodes_by_name) == ["boot"]


def test_other_hosts_can_go_ahead(cluster):
    cluster.expand(skip_failed=True)
    assert sorted(cluster.kube.nodes_by_name) == ["boot", "w-2", "w-3"]
