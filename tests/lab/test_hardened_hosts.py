"""Hosts with dnf, noexec mounts and sudo: what keeps them out, and their whole life cycle."""

import json

import pytest

from tests.advice import extract_command
from tests.lab import faults
from tests.lab.clusters import runs_on
from tests.lab.hosts import get, is_true, lab, on, run_successfully, runner
from tests.lab.imitation import (
    BOTH_VERSIONS,
    METALK8S_134,
    assert_host_is_hardened,
    assert_host_is_reset,
    assert_packages_are_locked,
    installed,
)
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.test_node_changes import ADDRESSES, write_declaration
from tests.results import read_deployment

pytestmark = [pytest.mark.slow, runs_on(*BOTH_VERSIONS)]

NODE = "worker-1"
NEW_HOST = "cp-2"
SUDO = {"user": "deploy", "sudo": True}
# A node that is not in the pillar cannot be prepared, so deploy_node itself uses salt-ssh.
ADD_NODE = (
    "add_node",
    NODE,
    "profile=worker",
    f"address={ADDRESSES[NODE]}",
    f"ssh={json.dumps(SUDO)}",
    "preflight={skip: [packages, repositories]}",
)
FAULTS = """
sed -i 's/^VERSION_ID=.*/VERSION_ID="10.0"/' /usr/lib/os-release
ip link add cni0 type bridge
echo 'deploy ALL=(ALL) ALL, NOPASSWD: /usr/bin/python3, /usr/libexec/platform-python' >/etc/sudoers.d/deploy
"""
# What a host had after 0.4.0 had removed it from MetalK8s 133.
LEFTOVERS_OF_133 = """
dnf install --assumeyes http://10.200.0.10:8080/133.0.0/kubelet-1.34.3-133.noarch.rpm
mkdir /etc/salt
printf 'os: CentOS\nos_family: RedHat\n' >/etc/salt/grains
"""


@snapshot(installed)
def added(cluster):
    write_declaration({})
    run_successfully(*ADD_NODE)


@snapshot(added)
def moved(cluster):
    declare_new_host()
    run_successfully("replace_node", NODE)


def declare_new_host():
    write_declaration({NODE: {"profile": "worker", "address": ADDRESSES[NEW_HOST], "ssh": SUDO}})


def list_errors(name):
    findings = runner("preflight", name)[1]["findings"]
    return {each["code"]: each for each in findings if each["severity"] == "error"}


def fail_to_add():
    code, report, _ = runner(*ADD_NODE)
    assert code == 8, report
    return read_deployment(report, NODE)["error"]


@keeps(installed)
def test_preflight_rejects_what_the_first_states_would():
    on("cp-1", "sh", "-ec", FAULTS)
    faults.install_sleeping_unit("cp-1", "firewalld")

    assert list_errors("cp-1").keys() == {
        "leftovers-interfaces",
        "os",
        "privilege-sudo-restricted",
        "services",
    }
    lab("reset", "cp-1")


@changes(installed, into=added)
def test_same_command_succeeds_once_the_quoted_cause_is_fixed(imitation):
    write_declaration({})
    on(NODE, "sh", "-ec", LEFTOVERS_OF_133)
    on(NODE, "dnf", "install", "--assumeyes", "podman")
    on(NODE, "tee", "--append", "/etc/dnf/dnf.conf", stdin="exclude=python36,python3.12\n")

    assert "Unable to find a match: python3" in fail_to_add()["problems"][0]
    on(NODE, "sed", "--in-place", "/^exclude=/d", "/etc/dnf/dnf.conf")

    error = fail_to_add()
    assert "requires runc" in error["problems"][0]
    on(NODE, "sh", "-c", extract_command(error["hint"]), stdin="y\n")

    run_successfully(*ADD_NODE)

    assert_packages_are_locked(NODE, imitation)
    assert_host_is_hardened(NODE)


@pytest.mark.full
@changes(added, into=moved)
def test_working_node_stays_until_its_new_host_passes_the_check_of_metalk8s():
    uid = get("node", NODE)["metadata"]["uid"]
    declare_new_host()
    on(NEW_HOST, "systemd-run", "--collect", "--unit=postfix", "sleep", "infinity")

    code, result, _ = runner("replace_node", NODE)

    assert (code, "postfix" in result["error"]["problems"][0]) == (3, True), result
    node = get("node", NODE)
    assert (node["metadata"]["uid"], node["spec"].get("unschedulable")) == (uid, None)
    assert on(NEW_HOST, "ls", "/opt").stdout == ""

    on(NEW_HOST, "systemctl", "stop", "postfix")
    report = run_successfully("replace_node", NODE)

    assert "prepare: Check node" in json.dumps(report)
    assert_host_is_reset(NODE)


@pytest.mark.full
@runs_on(METALK8S_134)
@changes(moved)
def test_removed_host_is_added_again(imitation):
    run_successfully("remove_node", NODE)
    assert_host_is_reset(NEW_HOST)

    run_successfully("prepare", NODE)
    run_successfully("expand", NODE)

    assert is_true(get("node", NODE), "Ready")
    assert_packages_are_locked(NEW_HOST, imitation)
    assert_host_is_hardened(NEW_HOST)
    on(NEW_HOST, "systemctl", "is-active", "containerd-image-preload.timer")
