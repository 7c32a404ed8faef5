"""What a run does around MetalK8s's packages and its salt-ssh states."""

import json
from pathlib import Path

import pytest

from metalk8s_expand.platform.salt.no_op_states import OVERRIDES_KEY
from tests.results import read_deployment
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, SPARE_ADDRESS

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


def test_deployment_uses_a_thin_directory_outside_var_tmp(cluster):
    cluster.declare("w-9", fails_early="it broke")
    cluster.call("register", "w-9")

    cluster.expand("w-9")

    [job] = cluster.deployments_of("w-9")
    assert job.options[OVERRIDES_KEY]["Set grains ssh"] == {"failhard": True}
    entry = Path(cluster.opts["cachedir"], "metalk8s_expand/roster/w-9.json").read_text()
    assert json.loads(entry)["thin_dir"].startswith("/opt/")


@pytest.mark.parametrize("cause", ["host-key-changed", "host-key-unknown", "time-out"])
def test_changed_host_key_explains_a_failed_deployment(cluster, cause):
    cluster.pillar["adjust_deployment"] = False
    cluster.declare("w-9", fails_early="it returned nothing")
    cluster.after(0.1, lambda: setattr(cluster.machine("w-9"), "ssh_failure", cause))

    error = read_deployment(cluster.expand("w-9"), "w-9")["error"]

    assert error["code"] == "orchestration-failed"
    assert error["cause"] == (cause if cause == "host-key-changed" else None)


@pytest.mark.parametrize("is_registered", [False, True])
def test_grains_of_an_older_release_are_cleared(cluster, is_registered):
    cluster.declare("w-9")
    cluster.machine("w-9").has_old_grains = True
    if is_registered:
        cluster.call("register", "w-9")

    assert cluster.expand("w-9")["ok"]
    assert not cluster.machine("w-9").has_old_grains


def test_grains_stay_if_the_saltenv_sets_them(cluster):
    cluster.master.write_sls("metalk8s.node.rocky-linux-grains")
    cluster.declare("w-9")
    cluster.machine("w-9").has_old_grains = True

    assert cluster.expand("w-9")["ok"]
    assert cluster.machine("w-9").has_old_grains


@pytest.mark.parametrize(
    ("system", "exit_code"),
    [("centos 7", 0), ("centos 8", 3), ("centos 9", 3), ("rhel 9.6", 0), ("rocky 8.10", 0)],
)
def test_centos_stream_is_rejected_although_it_has_packages(cluster, system, exit_code):
    releases = dict.fromkeys("789", ())
    versions = {"packages": {"centos": releases, "redhat": releases}}
    (cluster.master.tree / "metalk8s/versions.json").write_text(json.dumps(versions))
    cluster.declare("w-9")
    cluster.machine("w-9").system = system

    assert cluster.call("preflight", "w-9")["retcode"] == exit_code


@pytest.mark.parametrize("probe", [True, False])
def test_node_with_another_kubelet_fails_and_stays_cordoned(cluster, probe):
    cluster.declare("w-9")
    cluster.machine("w-9").kubelet_version = "v0"

    for _ in range(2):
        report = cluster.expand("w-9", probe=probe)
        error = read_deployment(report, "w-9")["error"]
        assert error["code"] == "wrong-kubelet-version"
        assert cluster.node("w-9")["spec"]["unschedulable"]

    cluster.node("w-9")["status"]["nodeInfo"]["kubeletVersion"] = "v1-dirty"
    cluster.machine("w-9").kubelet_version = "v1-dirty"
    assert cluster.expand("w-9", redeploy=True)["ok"]


@pytest.mark.parametrize("keeps_host", [False, True])
def test_working_node_stays_until_the_new_host_passes_the_check(operator, cluster, keeps_host):
    address = cluster.addresses["cp-1"] if keeps_host else SPARE_ADDRESS
    cluster.pillar["nodes"]["cp-1"] = {"profile": "worker", "address": address}
    cluster.machines[address].conflict = "postfix must be disabled"

    outcome = operator.execute("replace_node cp-1")

    assert (outcome.exit_code, outcome.events) == (3, [])
    assert "postfix" in outcome.errors[0]["text"]
    cluster.machines[address].conflict = ""
    assert cluster.replace("cp-1")["ok"]
