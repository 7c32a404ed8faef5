"""The work of a reboot grows no faster than its nodes and Pods, and its journal always fits."""

import random
import sys

import pytest

from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from metalk8s_expand.cluster.workloads.drain_rules import MIRROR_ANNOTATION
from metalk8s_expand.runs.journal import record
from tests.fakes.pods import pod
from tests.scenarios.test_scale import create_cluster

pytestmark = pytest.mark.heavy


def count_calls(cluster, command):
    """Return how many calls the code of the reboot makes. Those of the simulation do not count."""
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        calls += event == "call" and "/operations/reboot/" in frame.f_back.f_code.co_filename

    sys.setprofile(count)
    try:
        assert cluster.run(command)["ok"]
    finally:
        sys.setprofile(None)
    return calls


def test_work_for_a_further_node_does_not_grow_with_the_cluster(tmp_path):
    def count(size):
        cluster, _ = create_cluster(tmp_path / str(size), size)
        one = count_calls(cluster, "reboot_node w-100")
        return count_calls(cluster, "reboot_node w-101,w-102") - one

    assert count(60) <= 1.05 * count(6)


def test_work_grows_no_faster_than_the_pods_that_stop_with_their_host(tmp_path):
    def count(size):
        cluster, [name] = create_cluster(tmp_path / str(size), 1)
        for index in range(size):
            static = pod(f"static-{index}", "", metadata={"annotations": {MIRROR_ANNOTATION: "1"}})
            static["status"] = {"conditions": [{"type": "Ready", "status": "True"}]}
            cluster.kube.put_pod(static, name)
        return count_calls(cluster, f"reboot_node {name}")

    assert count(100) <= 10 * count(10)


def test_nodes_with_many_volumes_take_turns_so_that_the_journal_fits(tmp_path):
    cluster, names = create_cluster(tmp_path, 8)
    chance, sizes, outages = random.Random(1), [], []
    for name in names:
        term = {"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [name]}]}
        for index in range(300):
            path = f"/srv/{chance.randbytes(100).hex()}"
            cluster.machine(name).mounts[path] = f"{path} xfs / {chance.randbytes(16).hex()}"
            affinity = {"required": {"nodeSelectorTerms": [term]}}
            spec = {"local": {"path": path}, "nodeAffinity": affinity}
            volume = {"metadata": {"name": f"{name}-{index}"}, "spec": spec}
            cluster.kube.put("/api/v1/persistentvolumes", volume)

    def measure():
        stored = cluster.kube.objects["/api/v1/namespaces/kube-system/configmaps"][record.NAME]
        sizes.append(len(stored["data"][record.DATA_KEY]))
        outages.append(sum(not cluster.machine(name).is_on for name in names))

    cluster.on_tick = measure

    report = cluster.run(f"reboot_node {','.join(names)} max_parallel=100")

    assert (report["retcode"], sorted(report["rebooted_nodes"])) == (0, names)
    assert max(sizes) <= record.MAX_BYTES // 2
    assert max(outages) == 2
