"""Test the evidence that ``remove_node`` needs to wipe a host or to stop an API server."""

import pytest

from metalk8s_expand.cluster.nodes import ssh_annotations
from metalk8s_expand.platform.salt.salt_ssh import SaltSsh
from tests.results import step_names
from tests.simulation.machines import API_SERVER, MASTER_KEY
from tests.simulation.removal import ADDRESSES

pytestmark = pytest.mark.heavy

SALT_SSH = ["/var/tmp/.root_1a2b3c_salt"]
REPOSITORY = "/etc/yum.repos.d/metalk8s-a.repo"
OURS = [ADDRESSES["boot"]]


def unregister(cluster, **facts):
    """Leave w-1 only declared, with a machine at its address that is blank but for these facts."""
    del cluster.kube.nodes_by_name["w-1"]
    del cluster.keys.known["w-1"]
    cluster.kube.pods_by_name.clear()
    cluster.reinstall("w-1")
    cluster.machine("w-1").facts.update(facts)


def warning_codes(plan):
    return [warning["code"] for warning in plan["warning_details"]]


@pytest.mark.parametrize("way_out", ["force", "key"])
@pytest.mark.parametrize("servers", [[], OURS])
def test_other_machine_with_the_same_name_is_refused(cluster, servers, way_out):
    cluster.stop_node("w-1")
    host = cluster.machine("w-1")
    host.facts.update(machine_id="other", master_key="", servers=servers, containers=0)

    assert cluster.remove("w-1", dry_run=True)["refusal_codes"] == ["host-is-missing"]
    assert (cluster.remove("w-1")["retcode"], cluster.changes) == (5, [])

    if way_out == "key":
        host.facts["master_key"] = MASTER_KEY
    assert cluster.remove("w-1", force=way_out == "force")["retcode"] == 0
    assert host.is_wiped == (way_out == "key")


def test_machine_of_the_node_is_wiped_without_the_key(cluster):
    cluster.machine("w-1").facts["master_key"] = ""

    assert cluster.remove("w-1")["retcode"] == 0
    assert [request["identity"] for request in cluster.machine("w-1").requests] == ["hash"]


@pytest.mark.parametrize(
    "facts",
    [
        {"names": ["w-1"], "traces": ["/etc/kubernetes"]},
        {"names": ["w-1"], "traces": ["/etc/salt/minion"], "servers": ["192.0.2.99"]},
        {"traces": [REPOSITORY], "servers": ["192.0.2.99"]},
        {"traces": [REPOSITORY, "/var/lib/etcd"], "servers": OURS},
        {"services": ["containerd"]},
    ],
)
def test_declaration_alone_does_not_allow_a_wipe(cluster, facts):
    unregister(cluster, salt_ssh=SALT_SSH, **facts)

    report = cluster.remove("w-1")

    assert warning_codes(report["plan"]) == ["host-data-kept", "host-not-wiped"]
    assert cluster.machine("w-1").requests == []


@pytest.mark.parametrize(
    "facts",
    [
        {"salt_ssh": SALT_SSH},
        {"traces": [REPOSITORY, "/etc/salt/minion"], "servers": OURS},
        {"names": ["w-1"], "traces": ["/etc/salt/minion"], "servers": OURS},
    ],
)
def test_half_deployed_host_is_wiped(cluster, facts):
    unregister(cluster, **facts)

    assert step_names(cluster.remove("w-1")) == ["guard", "retire"]
    assert cluster.remove("w-1")["unchanged"]


def test_plan_says_which_data_stays(cluster):
    cluster.machine("w-1").facts["kept"] = ["/data, the target of the link /var/lib/kubelet"]

    assert warning_codes(cluster.remove("w-1", dry_run=True)) == ["host-data-kept"]


def test_only_working_api_server_is_kept(cluster):
    cluster.stop("boot", API_SERVER)
    assert cluster.remove("cp-1", dry_run=True)["guard"]["api_servers"] == ["cp-2"]
    cluster.stop("cp-2", API_SERVER)

    assert cluster.remove("cp-1", dry_run=True)["refusal_codes"] == ["indispensable"]
    assert (cluster.remove("cp-1")["retcode"], cluster.changes) == (5, [])


def test_api_servers_are_asked_again_before_one_is_stopped(cluster, before_step):
    cluster.stop("boot", API_SERVER)
    before_step("api_server", lambda: cluster.stop("cp-2", API_SERVER))

    assert (cluster.remove("cp-1")["retcode"], cluster.machine("cp-1").modes) == (6, [])


@pytest.mark.parametrize(
    "facts",
    [
        {"servers": ["192.0.2.99"]},
        {"servers": [*OURS, "192.0.2.99"]},
        {"names": [], "traces": [], "services": ["containerd"]},
    ],
)
def test_clone_with_the_machine_id_of_a_dead_node_is_not_wiped(cluster, facts):
    cluster.stop_node("w-1")
    cluster.machine("w-1").facts.update(master_key="", containers=0, **facts)

    assert cluster.remove("w-1", dry_run=True)["refusal_codes"] == ["host-is-missing"]
    assert cluster.remove("w-1", force=True)["retcode"] == 0
    assert cluster.machine("w-1").requests == []


def test_host_is_told_the_directory_of_this_masters_salt_ssh(cluster, monkeypatch):
    monkeypatch.setattr("salt.utils.network.get_fqhostname", lambda: "boot.example")
    # The real client caches the directories of each user for the life of the process.
    user = cluster.machine("w-1").user = "thin-user"
    cluster.pillar["nodes"]["w-1"]["ssh"] = {"user": user, "sudo": True}
    cluster.salt_ssh = SaltSsh(cluster.opts)

    cluster.remove("w-1")

    [request, *_] = cluster.machine("w-1").requests
    assert request["thin_directories"] == ["/var/tmp/.thin-user_a49e20_salt"]


def use_ordinary_user(cluster, annotations):
    del cluster.pillar["nodes"]["w-1"]
    cluster.machine("w-1").user = "deploy"
    cluster.node("w-1")["metadata"]["annotations"] |= {
        ssh_annotations.USER: "deploy",
        ssh_annotations.KEY_PATH: "/etc/metalk8s/pki/salt-bootstrap",
        **annotations,
    }


@pytest.mark.parametrize("value", ["true", "false", "False", "0"])
def test_sudo_is_used_whenever_metalk8s_would_use_it(cluster, value):
    use_ordinary_user(cluster, {ssh_annotations.SUDO: value})

    assert "sudo: true" in cluster.run("declare w-1")["yaml"]
    assert cluster.remove("w-1")["ok"]
    assert cluster.machine("w-1").is_wiped


@pytest.mark.parametrize("readable", [{}, {"names": [], "master_key": ""}])
def test_node_is_not_drained_without_root(cluster, readable):
    use_ordinary_user(cluster, {})
    cluster.machine("w-1").facts.update(readable)

    assert cluster.remove("w-1", dry_run=True)["refusal_codes"] == ["cannot-wipe"]
    assert (cluster.remove("w-1")["retcode"], cluster.changes) == (5, [])


def test_node_with_a_read_only_disk_is_not_drained(cluster):
    cluster.machine("w-1").facts["read_only"] = ["/etc"]

    assert cluster.remove("w-1", dry_run=True)["refusal_codes"] == ["cannot-wipe"]


@pytest.mark.parametrize(("before", "after"), [(None, "true"), ("false", "false")])
def test_declared_sudo_reaches_the_node_unless_it_is_implied(cluster, before, after):
    cluster.declare("w-2")
    ssh = cluster.pillar["nodes"]["w-2"]["ssh"] = {"user": "deploy", "sudo": True}
    cluster.machine("w-2").user = ssh["user"]
    assert cluster.expand("w-2")["ok"]
    cluster.kube.merge_patch_node(
        "w-2", {"metadata": {"annotations": {ssh_annotations.SUDO: before}}}
    )

    cluster.run("register w-2")

    assert cluster.node("w-2")["metadata"]["annotations"][ssh_annotations.SUDO] == after
