"""A cluster that was built without the extension."""

from pathlib import Path

import mock
import pytest
import yaml

from metalk8s_expand.cluster.health.pod_network import NETWORK_TAINT
from metalk8s_expand.cluster.nodes import ssh_annotations
from tests.fakes.nodes import write_labels
from tests.simulation import situations
from tests.simulation.cluster import SPARE_ADDRESS
from tests.simulation.machines import MINION, build_host_key

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    return situations.inherit_cluster(tmp_path)


def list_codes(details):
    return [each["code"] for each in details]


@pytest.mark.parametrize("defaults", [{}, {"user": "ops", "sudo": True, "port": 2222}])
def test_imported_entries_fit_any_defaults(operator, cluster, defaults):
    cluster.pillar["defaults"]["ssh"] = defaults
    cluster.power_on("w-2")

    operator.import_nodes()

    plan = cluster.plan()
    assert len(plan["unchanged"]) == 5
    assert "ssh-settings-undeclared" not in list_codes(plan["warning_details"])


@pytest.mark.parametrize("command", ["expand", "register w-1"])
@pytest.mark.parametrize(
    "changes",
    [{}, {"host": "w-1.example.com", "port": "2222", "key_path": "/root/key", "sudo": "false"}],
)
def test_entry_without_ssh_settings_keeps_the_annotations(operator, cluster, command, changes):
    annotations = cluster.node("w-1")["metadata"]["annotations"]
    annotations.update({ssh_annotations.ROSTER_KEYS[key]: value for key, value in changes.items()})
    before = dict(annotations)
    cluster.declare("w-1")
    cluster.declare_like("w-1", "w-1", labels={"new": "label"})

    assert operator.run(command).exit_code == 0

    assert cluster.node("w-1")["metadata"]["annotations"] == before
    assert "ssh-settings-undeclared" in list_codes(cluster.plan()["warning_details"])


def test_declared_default_replaces_an_annotation(cluster):
    cluster.declare("w-1")
    cluster.pillar["defaults"]["ssh"] = {"user": "root", "sudo": False}

    assert cluster.expand()["ok"]

    annotations = cluster.node("w-1")["metadata"]["annotations"]
    assert annotations.keys().isdisjoint([ssh_annotations.USER, ssh_annotations.SUDO])


@pytest.mark.parametrize(
    ("key", "effect", "is_mentioned"),
    [
        (NETWORK_TAINT, "NoExecute", False),
        ("ToBeDeletedByClusterAutoscaler", "NoSchedule", False),
        ("example.com/maintenance", "NoExecute", True),
    ],
)
def test_temporary_taint_does_not_return(operator, cluster, key, effect, is_mentioned):
    cluster.node("w-1")["spec"]["taints"] = [{"key": key, "effect": effect}]
    result = cluster.call("declare", "w-1")
    cluster.pillar["nodes"] = result["declaration"]["metalk8s_expand"]["nodes"]
    cluster.node("w-1")["spec"]["taints"] = []

    assert cluster.expand()["unchanged"]
    assert ("w-1" in result["left_out"]) == is_mentioned


def test_label_of_an_agent_is_no_drift_and_fails_no_replacement(cluster):
    def run_agent(value):
        if "status" in (node := cluster.kube.nodes_by_name.get("w-1", {})):
            write_labels(node, "manager", {"cache.example.com/images": value})

    cluster.power_on("w-2")
    cluster.lift_cordons()
    run_agent("synced")
    listings = cluster.kube.lists

    result = cluster.call("declare", "w-1")

    assert cluster.kube.lists == listings + 1
    cluster.pillar["nodes"] = result["declaration"]["metalk8s_expand"]["nodes"]
    for value in ("pending", None):
        run_agent(value)
        assert cluster.call("health", "w-1")["healthy"]
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS, ssh={})
    cluster.on_tick = lambda: run_agent("pending")
    assert cluster.replace("w-1")["ok"]
    assert cluster.node("w-1")["metadata"]["labels"]["example.com/rack"] == "a"
    assert result["left_out"] == {"w-1": ("label cache.example.com/images",)}


@pytest.mark.parametrize("entries", ["none", "imported", "without ssh"])
def test_nodes_are_removed_with_one_command(operator, cluster, entries):
    if entries == "imported":
        operator.import_nodes()
    elif entries == "without ssh":
        cluster.declare("w-1", "cp-1")

    assert operator.run("remove_node w-1,cp-1").exit_code == 0


@pytest.mark.parametrize("new", ["cp-1", "cp-9"])
@pytest.mark.parametrize("keeps_host", [False, True])
def test_imported_master_is_replaced(operator, cluster, new, keeps_host):
    operator.import_nodes()
    changes = {"address": SPARE_ADDRESS, "ssh": {}}
    cluster.declare_like("cp-1", new, **({"roles": ["node"]} if keeps_host else changes))
    old_machine = cluster.machine("cp-1")

    assert operator.run(f"replace_node cp-1 new={new}").exit_code == 0
    assert "wiped" in old_machine.history


def test_host_is_scanned_once_for_both_of_its_names(operator, cluster):
    operator.import_nodes()
    cluster.declare_like("w-1", "w-9")

    with mock.patch.object(cluster.ssh, "scan_keys", wraps=cluster.ssh.scan_keys) as scan_keys:
        assert operator.run("replace_node w-1 new=w-9").exit_code == 0

    assert scan_keys.call_count == 1


@pytest.mark.parametrize(
    "source", ["declaration", "known_hosts", "revocation", "minion", "nothing"]
)
def test_key_is_refused_unless_all_sources_agree(operator, cluster, source):
    operator.import_nodes()
    other_key = build_host_key(b"other")
    if source in ("declaration", "known_hosts", "revocation"):
        # They also override a key that was vouched for earlier.
        assert cluster.remove("w-1", dry_run=True)["retcode"] == 0
    if source == "declaration":
        cluster.pillar["nodes"]["w-1"]["ssh"]["host_key"] = other_key
    elif source == "known_hosts":
        Path(cluster.opts["known_hosts_file"]).write_text(f"{cluster.addresses['w-1']} {other_key}")
    elif source == "revocation":
        Path(cluster.opts["known_hosts_file"]).write_text(
            f"@revoked * {cluster.machine('w-1').host_key}"
        )
    elif source == "minion":
        cluster.minions.answers["w-1", "file.read"] = other_key
    else:
        cluster.stop("w-1", MINION)

    keys = cluster.call("host_keys", "w-1,cp-1")

    assert [each["verified"] for each in (keys, *keys["hosts"].values())] == [False, True, False]
    assert cluster.remove("w-1")["retcode"] != 0
    assert cluster.machine("w-1").modes == []


@pytest.mark.parametrize("function", ["plan", "host_keys", "check_ssh"])
def test_empty_declaration_is_explained(cluster, tmp_path, function):
    path = tmp_path / "pillar/metalk8s_expand.sls"
    path.touch()
    cluster.opts["__cli"] = "salt-run"

    text = cluster.call(function)["text"]

    assert str(path) in text
    assert "metalk8s_expand.declare" in text


def test_restored_etcd_is_unhealthy_until_the_other_masters_are_imported(operator, cluster):
    cluster.power_on("w-2")
    cluster.lift_cordons()
    for name in ("cp-1", "cp-2"):
        machine = cluster.machine(name)
        del cluster.etcd.listed[machine.member_id]
        machine.member_id = None
        machine.installed -= {"etcd", "master"}

    problems = cluster.call("health")["error"]["problem_details"]
    for details in (problems, cluster.expand()["note_details"]):
        assert list_codes(details).count("undeclared-member-missing") == 2

    operator.import_nodes()
    for host in cluster.call("host_keys")["hosts"].values():
        cluster.pillar["nodes"] |= yaml.safe_load(host["line"])
    assert cluster.expand()["ok"]
    assert len(cluster.etcd.voters) == 3


def test_minion_vouches_again_for_a_rotated_key(operator, cluster):
    assert cluster.remove("w-1", dry_run=True)["retcode"] == 0
    cluster.machine("w-1").host_key = build_host_key(b"rotated")

    assert operator.run("remove_node w-1").exit_code == 0


def test_half_removed_master_is_not_to_be_added_back(cluster):
    cluster.run_until_killed("remove_node cp-1", lambda: not cluster.member("cp-1"))

    for function in ("health", "plan"):
        assert "undeclared-member-missing" not in str(cluster.call(function))


def test_node_that_expand_has_created_follows_the_defaults(cluster):
    cluster.addresses["w-3"] = SPARE_ADDRESS
    cluster.add("w-3")
    cluster.node("w-3")["metadata"]["annotations"][ssh_annotations.USER] = "nobody"

    assert cluster.expand()["ok"]
    assert ssh_annotations.USER not in cluster.node("w-3")["metadata"]["annotations"]


@pytest.mark.parametrize("is_declared", [False, True])
def test_removal_logs_in_with_a_key_in_another_directory(operator, cluster, is_declared):
    cluster.pillar["key_directory"] = "/etc/site/keys"
    cluster.node("w-1")["metadata"]["annotations"][ssh_annotations.KEY_PATH] = "/etc/site/keys/w-1"
    if is_declared:
        cluster.declare("w-1")

    assert operator.run("remove_node w-1").exit_code == 0
    assert "wiped" in cluster.machine("w-1").history
