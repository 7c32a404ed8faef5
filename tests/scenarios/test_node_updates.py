"""A change to a deployed node stops Pods only through our own drain."""

from unittest import mock

import pytest

from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.deployments.metalk8s import installer
from tests.fakes.pods import EMPTY, pod
from tests.simulation.cluster import METALK8S

pytestmark = pytest.mark.heavy

on_metalk8s = pytest.mark.parametrize("operator", [METALK8S], indirect=True)


def start_fragile_pods(cluster, node="w-1"):
    """Start a bare Pod and one with an emptyDir. Return a function that lists those still there."""
    pods = [pod("bare", ""), pod("cache", "ReplicaSet", EMPTY)]
    for each in pods:
        cluster.kube.put_pod(each, node)
    return lambda: [name for name in ("bare", "cache") if is_running(cluster, name)]


def is_running(cluster, name):
    found = cluster.kube.pods_by_name.get(name)
    return bool(found) and "deletionTimestamp" not in found["metadata"]


def watch_peak(cluster, count):
    """Return a list whose only item is the highest result of ``count`` so far."""
    peak = [0]
    cluster.on_tick = lambda: peak.__setitem__(0, max(peak[0], count()))
    return peak


def list_waves(plan):
    return [(wave["at_once"], wave["nodes"]) for wave in plan["waves"]]


class TestDeployment:
    @on_metalk8s
    def test_drain_of_metalk8s_would_lose_the_pods(self, cluster):
        list_running = start_fragile_pods(cluster)

        with mock.patch.dict(installer.TRAITS.options, clear=True):
            cluster.expand("w-1", redeploy=True)

        assert list_running() == []

    @pytest.mark.parametrize("adjusts", [True, False])
    def test_redeployment_stops_no_pod(self, operator, cluster, adjusts):
        cluster.pillar["adjust_deployment"] = adjusts
        list_running = start_fragile_pods(cluster)

        assert operator.run("expand w-1 redeploy=True").exit_code == 0

        assert (list_running(), cluster.nodes_with("pod evicted")) == (["bare", "cache"], [])

    def test_repeated_role_addition_stops_no_pod(self, operator, cluster):
        list_running = start_fragile_pods(cluster)
        cluster.declare_like("w-1", "w-1", roles=["node", "infra"], profile=None)

        assert [operator.run("expand w-1 redeploy=True").exit_code for _ in range(2)] == [0, 0]

        assert list_running() == ["bare", "cache"]

    def test_retry_of_a_failed_deployment_stops_no_pod(self, cluster):
        list_running = start_fragile_pods(cluster)
        cluster.behaviors["w-1"].fails_in_highstate = "no space left"
        assert cluster.expand("w-1", redeploy=True)["retcode"] != 0
        cluster.behaviors["w-1"].fails_in_highstate = ""
        count = len(cluster.deployments)

        assert cluster.expand()["retcode"] == 0

        assert (len(cluster.deployments), list_running()) == (count + 1, ["bare", "cache"])
        assert not is_cordoned(cluster.node("w-1"))

    @pytest.mark.parametrize(
        ("arguments", "waves", "peak"),
        [
            ({}, [(1, ["cp-1"]), (1, ["w-1", "w-2", "w-3"])], 1),
            ({"max_parallel": 2}, [(1, ["cp-1"]), (2, ["w-1", "w-2", "w-3"])], 2),
        ],
    )
    def test_working_nodes_take_turns(self, cluster, arguments, waves, peak):
        cluster.add("w-2", "w-3")
        plan = cluster.plan("cp-1,w-*", redeploy=True, **arguments)
        jobs = watch_peak(cluster, lambda: len(cluster.master.running_jobs))

        assert cluster.expand(plan=plan["digest"])["retcode"] == 0

        assert list_waves(plan) == waves
        assert jobs[0] >= peak if arguments else jobs[0] == peak

    def test_new_nodes_do_not_take_turns(self, cluster):
        cluster.add("w-2")
        cluster.declare("w-3", "w-4")
        plan = cluster.plan("w-*", redeploy=True)
        jobs = watch_peak(cluster, lambda: len(cluster.master.running_jobs))

        assert cluster.expand(plan=plan["digest"])["retcode"] == 0

        assert (list_waves(plan), jobs) == ([(10, ["w-3", "w-4"]), (1, ["w-1", "w-2"])], [2])
