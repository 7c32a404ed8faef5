"""The preflight runs MetalK8s's own checks on prepared hosts."""

from __future__ import annotations

import mock
import pytest

from metalk8s_expand.operations.preflight import hosts
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.platform.errors import PreflightError
from tests.fakes.preparing_cluster import PreparingCluster


def pass_own_checks(nodes, *arguments):
    return PreflightResult({node.name: {"leftovers": []} for node in nodes})


@pytest.fixture
def cluster(tmp_path, patches):
    """Return a cluster in which w-1 and w-2 are prepared, and w-1 has since become unfit."""
    real_preflight = hosts.run_host_preflight
    cluster = PreparingCluster(tmp_path, patches)
    cluster.declare("w-1", "w-2", "w-3")
    assert cluster.prepare("w-1,w-2")["retcode"] == 0
    cluster.check_failures["w-1"] = "docker is installed"
    patches.enter_context(mock.patch.object(hosts, "run_host_preflight", real_preflight))
    patches.enter_context(mock.patch.object(hosts, "gather_facts_and_check_hosts", pass_own_checks))
    return cluster


@pytest.mark.heavy
def test_failure_stops_the_run_before_any_change(cluster):
    result = cluster.expand()
    assert result["retcode"] == PreflightError.retcode
    [problem] = result["error"]["problem_details"]
    assert (problem["code"], problem["node"]) == ("deployment", "w-1")
    assert cluster.checked_roles == {"w-1": ["node"], "w-2": ["node"]}
    assert list(cluster.kube.nodes_by_name) == ["boot"]


def test_other_hosts_can_go_ahead(cluster):
    cluster.expand(skip_failed=True)
    assert sorted(cluster.kube.nodes_by_name) == ["boot", "w-2", "w-3"]
