"""Copy a prepared host, crash hosts, and start them again after their forced removal."""

import json

import pytest

from tests.lab import attached_volume
from tests.lab.clusters import runs_on
from tests.lab.hosts import get, lab, names, on, run_successfully, runner, until
from tests.lab.imitation import METALK8S_134, installed
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.test_causes import workers
from tests.lab.test_node_changes import (
    ADDRESSES,
    SPARE,
    assert_node_works,
    declare,
    undeclare,
    write_declaration,
)

pytestmark = pytest.mark.full

NODE = "worker-1"


@snapshot(installed)
def prepared(cluster):
    write_declaration({})
    declare(NODE, profile="worker")
    declare("cp-1", profile="control-plane")
    declare("cp-2", profile="control-plane")
    run_successfully("prepare")


@snapshot(prepared)
def expanded(cluster):
    run_successfully("expand", "probe=True")


def list_problems(function, code):
    """Return the exit code of a function, and its problems and warnings with this code."""
    exit_code, result, _ = runner(function)
    holder = result.get("configuration") or result.get("error") or result.get("refusal") or {}
    details = [*holder.get("problem_details", ()), *result.get("warning_details", ())]
    return exit_code, [each for each in details if each["code"] == code]


def assert_is_named_after_its_start(host, key_directory):
    lab("start", host)
    test = ("test", "-e", f"/etc/salt/pki/master/{key_directory}/{host}")
    until("its key", lambda: not on("bootstrap", *test, check=False).returncode, 120)
    until("its kubelet", lambda: on(host, "ss", "-Hltn", "sport = :10250").stdout, 120)
    for function in ("status", "plan", "health"):
        exit_code, [problem] = list_problems(function, "removed-host-returned")
        assert problem["node"] == host
        assert ADDRESSES[host] in problem["message"]
    assert exit_code == 8
    return problem


@runs_on(METALK8S_134)
@keeps(prepared)
def test_copy_of_a_prepared_host_stops_the_expansion():
    # The other prepared host already has Salt, so it only needs the configuration and the key.
    archive = on(NODE, "sh", "-c", "tar -cz -C /etc salt | base64").stdout
    on(
        "cp-2",
        "sh",
        "-ec",
        "mv /etc/salt /etc/salt.own; base64 -d | tar -xz -C /etc",
        stdin=archive,
    )
    on("cp-2", "systemctl", "restart", "salt-minion")
    until("its key", lambda: NODE in on("bootstrap", "salt-key", "--list=pre").stdout, 120)

    code, result, _ = runner("expand", NODE)

    [problem] = result["error"]["problem_details"]
    assert (code, problem["code"]) == (3, "duplicate-host")
    assert NODE not in on("bootstrap", "salt-key", "--list=accepted").stdout
    assert names(get("nodes")) == ["bootstrap"]
    assert on("cp-2", "test", "-e", "/etc/kubernetes/kubelet.conf", check=False).returncode

    on("cp-2", "sh", "-ec", "rm -r /etc/salt; mv /etc/salt.own /etc/salt")
    on(NODE, "ip", "address", "add", "192.0.2.9/32", "dev", "lo")
    for host in ("cp-2", NODE):
        on(host, "systemctl", "restart", "salt-minion")
    run_successfully("preflight", NODE)
    on(NODE, "ip", "address", "delete", "192.0.2.9/32", "dev", "lo")


@runs_on(METALK8S_134)
@changes(expanded)
def test_master_that_returns_is_named_and_can_be_wiped():
    lab("kill", "cp-2")
    undeclare("cp-2")
    run_successfully("remove_node", "cp-2", "force=True")

    problem = assert_is_named_after_its_start("cp-2", "minions_pre")

    on("bootstrap", "sh", "-c", *problem["commands"])
    assert list_problems("health", "removed-host-returned") == (0, [])


@changes(workers)
def test_dead_worker_releases_its_volume_and_is_named_beside_its_replacement():
    attached_volume.attach_to(NODE)
    attached_volume.run_protected_pod(NODE)
    old_attachment = get(*attached_volume.list_attachments())["metadata"]["uid"]
    lab("kill", NODE)
    declare(NODE, SPARE, profile="worker")

    report = run_successfully("replace_node", NODE, "force=True")

    assert "1 volume detached" in json.dumps(report)
    assert old_attachment not in json.dumps(get("volumeattachments"))
    assert not get("node", NODE)["spec"].get("taints")
    assert_node_works(NODE, {"node"})

    problem = assert_is_named_after_its_start(NODE, "minions_denied")

    lab("kill", NODE)
    until("the cluster to recover", lambda: runner("health")[0] == 0)
    on("bootstrap", "sh", "-c", *problem["commands"])
    assert run_successfully("health")["warnings"] == []
