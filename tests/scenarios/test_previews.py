"""A preview shows its plan once, and ends with what to do next."""

import mock
import pytest

from tests.fakes.pods import pod
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, PREFIX

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


def print_output(cluster, command):
    with mock.patch.dict(cluster.opts, {"__cli": "salt-run", "output": None}):
        result = cluster.run(command)
    return " ".join((result.get("text") or result["error"]).split())


@pytest.mark.parametrize(
    ("command", "exit_code", "planned"),
    [
        ("reboot_node w-1 sls=missing dry_run=True", 2, ["cordon the Node", "1 node to reboot"]),
        ("remove_node w-1 dry_run=True", 5, ["delete its minion key", "1 node to remove"]),
        ("remove_node w-1,cp-1 dry_run=True", 5, ["remove its etcd member", "2 nodes to remove"]),
        ("remove_node cp-1 dry_run=True plan=0123456789ab", 5, ["1 node to remove"]),
        ("replace_node w-1 new=w-2 dry_run=True", 5, ["Add the new w-2", "delete its minion key"]),
        ("expand w-3 dry_run=True", 5, ["1 worker refused"]),
        ("prepare w-3 dry_run=True", 5, ["0 hosts to prepare"]),
        ("plan w-3", 5, ["1 worker refused"]),
    ],
)
def test_refused_preview_shows_the_plan_and_then_the_error(cluster, command, exit_code, planned):
    cluster.declare("w-2", "w-3")
    cluster.declare_like("w-3", "w-3", address=cluster.machine("boot").address)
    cluster.kube.put_pod(pod("bare", ""), "w-1")

    plan, title, error = print_output(cluster, command).partition("would fail")

    assert [each for each in planned if each not in plan] == []
    assert title and "do next:" in error
    assert "To apply it" not in plan + error
    assert f"{PREFIX}plan" not in error and f"{PREFIX}{command}" not in error
    assert cluster.run(command)["retcode"] == exit_code
    assert not cluster.events


@pytest.mark.parametrize("command", ["remove_node boot", "replace_node boot new=w-2"])
def test_node_that_can_never_leave_has_no_steps(cluster, command):
    cluster.declare("w-2")

    text = print_output(cluster, f"{command} dry_run=True")

    assert "would fail" in text
    assert "minion key" not in text and "Add the new" not in text


def test_command_that_accepts_many_losses_is_printed_whole(cluster):
    for number in range(60):
        cluster.kube.put_pod(pod(f"pod-without-a-controller-{number}", ""), "w-1")
    command = "remove_node w-1 dry_run=True"

    assert cluster.run(command)["next_command"] in print_output(cluster, command)


def test_steps_of_a_reboot_are_listed_once(cluster):
    text = print_output(cluster, "reboot_node '*' dry_run=True")

    assert "3 nodes to reboot" in text
    assert text.count("cordon the Node,") == 1


def test_glob_is_printed_as_it_is_typed(cluster):
    assert f"{PREFIX}reboot_node '*' " in print_output(cluster, "reboot_node '*' dry_run=True")
    assert cluster.run("reboot_node '*' sls=missing")["error"]["node"] is None


def test_file_name_of_a_state_gets_a_hint(cluster):
    [problem] = cluster.run("reboot_node w-1 sls=patch.sls")["error"]["problem_details"]

    assert problem["code"] == "sls-not-found"
    assert "write sls=patch," in problem["message"]
