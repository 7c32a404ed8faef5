"""The requests and the report of a command grow no faster than its nodes."""

import json
import sys

import mock
import pytest

from metalk8s_expand.operations.removal.request import MAX_REPEATED_NAMES
from tests.fakes.pods import pod
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, PREFIX

pytestmark = pytest.mark.heavy

COUNTED_PACKAGES = ("metalk8s_expand.operations.removal", "metalk8s_expand.cluster.workloads")


def create_cluster(directory, count):
    """Return a cluster, and the names of its ``count`` further workers."""
    cluster = situations.create_operator(directory, METALK8S).cluster
    names = [f"w-{index}" for index in range(100, 100 + count)]
    cluster.declare(*names)
    with mock.patch.object(cluster, "settle"):
        for name in names:
            cluster.install(name, "node")
    cluster.settle()
    return cluster, names


def remove_with_late_pods(cluster, names, arguments=""):
    """Return the report of a removal in which each node receives a bare Pod after the plan."""

    def bind_pods():
        for name in names:
            cluster.kube.put_pod(pod(f"bare-{name}", owner=""), name)

    cluster.when(lambda: cluster.node(names[0])["spec"].get("unschedulable"), bind_pods)
    report = cluster.run(f"remove_node {','.join(names)} {arguments}")
    assert {node["error"]["code"] for node in report["nodes"]} == {"eviction-not-allowed"}
    return report


@pytest.mark.parametrize(("old", "new"), [("w-1", "w-2"), ("cp-1", "cp-3")])
def test_the_preview_of_a_replacement_lists_the_nodes_once(cluster, old, new):
    cluster.declare(new)
    cluster.kube.asked.clear()

    assert cluster.replace(old, new=new, dry_run=True)["retcode"] == 0

    assert cluster.kube.lists == 1


def test_the_report_of_a_failed_removal_grows_with_its_nodes(tmp_path):
    small, large = (
        len(json.dumps(remove_with_late_pods(*create_cluster(tmp_path / str(count), count))))
        for count in (20, 80)
    )

    assert large <= 4 * small


def test_the_advice_for_one_of_many_nodes_removes_only_that_node(tmp_path):
    cluster, names = create_cluster(tmp_path, MAX_REPEATED_NAMES + 1)
    report = remove_with_late_pods(cluster, names, "drain_timeout_s=77")

    [command] = [each for each in report["nodes"][0]["error"]["commands"] if "accept_loss" in each]

    assert command.startswith(f"{PREFIX}remove_node w-100 ")
    assert set(command.split()[3:]) == {"drain_timeout_s=77", "accept_loss=ns/bare-w-100"}
    assert cluster.run(command)["removed_nodes"] == ["w-100"]


def test_the_advice_for_one_of_many_approved_nodes_is_a_preview(tmp_path):
    cluster, names = create_cluster(tmp_path, MAX_REPEATED_NAMES + 1)
    approval = cluster.list_approvals(f"remove_node {','.join(names)} dry_run=True")[-1]
    report = remove_with_late_pods(cluster, names, approval.split()[-1])

    [command] = [each for each in report["nodes"][0]["error"]["commands"] if "accept_loss" in each]

    assert set(command.split()[2:]) == {"w-100", "dry_run=True", "accept_loss=ns/bare-w-100"}


@pytest.mark.parametrize("command", ["health", "status"])
def test_unfinished_removals_need_no_request_for_each_node(tmp_path, command):
    cluster, names = create_cluster(tmp_path, 20)
    remove_with_late_pods(cluster, names)
    cluster.kube.asked.clear()

    assert "removal-unfinished" in json.dumps(cluster.run(command))

    assert not set(names).intersection(cluster.kube.asked)


@pytest.mark.parametrize("command", ["health", "status"])
def test_the_nodes_are_listed_once_besides_the_search_for_the_version(cluster, command):
    cluster.kube.asked.clear()

    cluster.run(command)

    assert cluster.kube.lists <= 2


@pytest.mark.parametrize("command", ["remove_node", "reboot_node"])
def test_the_nodes_are_listed_equally_often_however_many_are_selected(tmp_path, command):
    def count_lists(count):
        cluster, names = create_cluster(tmp_path / str(count), count)
        cluster.kube.asked.clear()
        assert cluster.run(f"{command} {','.join(names)}")["retcode"] == 0
        return cluster.kube.lists

    assert count_lists(30) == count_lists(10)


def count_lines(cluster, command):
    """Return how many lines of the removal and of the workloads' rules a command executes."""
    count = 0

    def trace_line(_frame, _event, _argument):
        nonlocal count
        count += 1
        return trace_line

    def trace_call(frame, _event, _argument):
        return (
            trace_line if frame.f_globals.get("__name__", "").startswith(COUNTED_PACKAGES) else None
        )

    previous = sys.gettrace()
    sys.settrace(trace_call)
    try:
        assert cluster.run(command)["retcode"] == 0
    finally:
        sys.settrace(previous)
    return count


def add_workloads(cluster, case, count):
    """Return the losses to accept."""
    sets, stateful = cluster.replica_sets, {"kind": "StatefulSet", "plural": "statefulsets"}
    names = [f"app-{index}" for index in range(count)]
    if case == "members of a StatefulSet":
        sets.start("app", *["w-1"] * count, **stateful)
    elif case == "Pods under one budget":
        sets.start("app", *["w-1"] * count)
        sets.protect("app", count)
    elif case == "budgets":
        for name in names:
            sets.start(name, "w-1", "cp-1", **stateful)
            sets.protect(name, 2)
    else:
        for name in names:
            cluster.kube.put_pod(pod(name, owner=""), "w-1")
    return ",".join(f"ns/{name}" for name in names)


@pytest.mark.parametrize(
    "case", ["members of a StatefulSet", "Pods under one budget", "budgets", "losses"]
)
def test_the_work_of_a_preview_grows_with_its_workloads(tmp_path, case):
    def measure(count):
        cluster, _ = create_cluster(tmp_path / str(count), 0)
        losses = add_workloads(cluster, case, count)
        return count_lines(cluster, f"remove_node w-1 dry_run=True accept_loss={losses}")

    first, second, third = map(measure, (10, 30, 50))

    assert third - second <= 1.02 * (second - first)


def test_the_work_of_a_preview_grows_with_its_nodes(tmp_path):
    def measure(count):
        cluster, names = create_cluster(tmp_path / str(count), count)
        return count_lines(cluster, f"remove_node {','.join(names)} dry_run=True")

    first, second, third = map(measure, (5, 20, 35))

    assert third - second <= 1.02 * (second - first)
