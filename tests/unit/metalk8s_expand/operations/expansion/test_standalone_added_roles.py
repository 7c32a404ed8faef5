"""A standalone worker takes on roles: the checks of its host, its deployment and the rollback."""

from __future__ import annotations

import json

import mock
import pytest

from metalk8s_expand.cluster.etcd.members import format_peer_url
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments import detection
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.salt import master, minions
from metalk8s_expand.platform.salt.saltenv import ORCHESTRATION
from metalk8s_expand.platform.ssh.client import SshClient
from tests.fakes.expansion import FakeSite
from tests.fakes.orchestrations import FAILURE
from tests.fakes.runner import node
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

pytestmark = pytest.mark.usefixtures("rendered_pillars")

ADDRESS = "192.0.2.3"
ETCD_DATA = "/var/lib/etcd/member"
ETCD_POD = "/etc/kubernetes/manifests/etcd.yaml"
WORKER_FACTS = {
    "hostname": "w-1",
    "minion_id": "w-1",
    "master_key": hosts.MASTER_KEY,
    "addresses": [ADDRESS],
    "interfaces": {"host0": hosts.interface(ADDRESS, mac=hosts.MAC)},
    "leftovers": ["/etc/kubernetes/kubelet.conf", "/etc/kubernetes/manifests"],
    "ports": [22, 7443, 10250],
}


def build_pillar(*added):
    return {
        "defaults": {"version": "2.0"},
        "etcd_snapshot": {"enabled": False},
        "preflight": {"skip": ["clock"]},
        "nodes": {"w-1": {"roles": ["node", *added], "address": ADDRESS}},
    }


@pytest.fixture
def site(tmp_path, clock, patches):
    """Return a site whose worker w-1 is declared with the etcd role too."""
    fake = FakeSite(tmp_path, clock, patches, build_pillar("etcd"))
    # Only the standalone deployment has this file.
    (tmp_path / "tree" / f"{detection.RENEWAL.replace('.', '/')}.sls").touch()
    worker = {**node("w-1"), "spec": {}}
    worker["metadata"]["uid"] = "uid-w-1"
    worker["status"]["nodeInfo"]["machineID"] = hosts.facts()["machine_id"]
    fake.kube.put(NODES_PATH, worker)
    patches.enter_context(
        mock.patch.object(master, "read_master_key", return_value=hosts.MASTER_KEY)
    )
    fake.facts["w-1"] = hosts.facts(WORKER_FACTS)
    client = fake.cluster.salt
    client.every = lambda name: [] if client.asked[-1][1] == "saltutil.running" else True
    patches.enter_context(mock.patch.object(minions, "Minions", return_value=client))
    return fake


def list_failed_checks(site):
    findings = site.runner.preflight()["findings"]
    return [finding["check"] for finding in findings if finding["severity"] == "error"]


def read_roles(site):
    return roles.parse_roles(site.kube.nodes_by_name["w-1"]["metadata"]["labels"])


@pytest.mark.parametrize(
    ("added", "changes", "failed"),
    [
        (["etcd", "master"], {}, []),
        (["etcd", "master"], {"ports": [6443]}, ["ports"]),
        (["etcd"], {"ports": [2380]}, ["ports"]),
        (["etcd"], {"leftovers": [ETCD_DATA]}, ["leftovers"]),
        (["etcd"], {"leftovers": [ETCD_POD]}, ["leftovers"]),
        (["etcd"], hosts.directory_with("/var/lib/etcd", mount="/e", free_mb=1), ["disk"]),
        (["infra"], {"ports": [2380], "leftovers": [ETCD_DATA]}, []),
    ],
)
def test_host_is_checked_for_the_new_roles(site, added, changes, failed):
    site.declare(build_pillar(*added))
    site.facts["w-1"] = hosts.facts({**WORKER_FACTS, **changes})

    assert list_failed_checks(site) == failed


def test_host_is_asked_about_the_new_roles(site):
    with mock.patch.object(SshClient, "run_script", wraps=SshClient.run_script) as run:
        site.runner.preflight()

    request = json.loads(run.call_args.args[2])
    assert request["adds_etcd"]
    assert ETCD_POD in request["leftovers"]


def test_one_orchestration_prepares_the_host_and_joins_it(site):
    assert site.runner.expand("w-1", redeploy=True)["retcode"] == 0

    assert read_roles(site) == ("etcd", "node")
    assert list(site.jobs.pillars) == [(ORCHESTRATION, "w-1")]
    assert site.jobs.pillars[ORCHESTRATION, "w-1"].keys() == {"node_name", "epoch"}


def test_failure_removes_the_learner_that_the_states_have_started(site):
    etcd = site.cluster.etcd

    def start_learner(name):
        etcd.add_learner(format_peer_url(ADDRESS))
        etcd.start(max(etcd.listed), name=name)

    site.jobs.returns["w-1"] = FAILURE
    site.jobs.also_deployed.add("w-1")
    site.jobs.deployed = start_learner

    assert site.runner.expand("w-1", redeploy=True)["retcode"] == 8

    assert read_roles(site) == ("node",)
    assert [change.split()[0] for change in etcd.changed] == ["add", "remove"]
    calls = [(function, *arguments[:1]) for _, function, arguments in site.cluster.salt.asked]
    assert calls.index(("file.remove", ETCD_POD)) < calls.index(("file.rename", ETCD_DATA))


def test_files_of_an_unfinished_rollback_do_not_block_the_next_attempt(site):
    client = site.cluster.salt
    respond = client.every
    client.every = lambda name: "ERROR" if client.asked[-1][1] == "file.remove" else respond(name)
    site.jobs.returns["w-1"] = FAILURE
    assert site.runner.expand("w-1", redeploy=True)["retcode"] == 8
    site.facts["w-1"]["leftovers"] = [ETCD_POD, ETCD_DATA]

    assert (read_roles(site), list_failed_checks(site)) == (("node",), [])


def test_data_stays_while_etcd_is_running(site):
    site.kube.put_static_pods("w-1", "etcd")
    site.jobs.returns["w-1"] = FAILURE

    assert site.runner.expand("w-1", redeploy=True)["retcode"] == 8

    assert read_roles(site) == ("node",)
    assert "file.rename" not in [function for _, function, _ in site.cluster.salt.asked]
