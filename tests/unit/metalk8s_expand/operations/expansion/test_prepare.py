"""Hosts are prepared by ``prepare``, or by ``expand`` while they wait for their turn."""

from __future__ import annotations

import copy
import runpy
from pathlib import Path

import mock
import pytest
from salt.exceptions import SaltClientError

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.hosts.minion_key import ACCEPTED
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.deployments.metalk8s.adjustments import inspection
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.platform.salt.no_op_states import OVERRIDES_KEY
from metalk8s_expand.runs.journal.reader import read_journal
from tests.extension import ROOT
from tests.results import read_deployment
from tests.simulation.cluster import VERSION, Cluster
from tests.simulation.machines import KUBELET

pytestmark = pytest.mark.heavy

SSH_STATE = "Deploy salt-minion on a new node"
WORKERS = [f"w-{number}" for number in range(1, 7)]


@pytest.fixture
def site(tmp_path, child_processes, simulation):
    return Cluster(tmp_path)


def list_steps(result, name):
    return [step["name"] for step in read_deployment(result, name)["steps"]]


def read_states(site, name):
    return dict(list_preparations(site, name)[-1].options["states"])


def list_preparations(site, name):
    return [job for job in site.preparations if job.node == name]


def test_images_are_those_that_the_cluster_runs(site):
    def build_spec(*images):
        return {"containers": [{"image": f"registry.invalid:5000/env/{each}"} for each in images]}

    spec = {**build_spec("calico-node:1"), "initContainers": [{"image": "alpine@sha256:0"}]}
    daemon_set = {"metadata": {"name": "calico"}, "spec": {"template": {"spec": spec}}}
    site.kube.put("/apis/apps/v1/namespaces/kube-system/daemonsets", daemon_set)
    pods = [
        {"metadata": {"name": f"{name}-boot"}, "spec": build_spec(f"{name}-image:1")}
        for name in ("apiserver-proxy", "etcd", "salt-master")
    ]
    site.declare("cp-1", "w-1")

    with mock.patch.object(site.kube, "list_cached_pods", return_value=pods):
        site.prepare()

    common = {"alpine", "apiserver-proxy-image", "calico-node", "node-problem-detector", "pause"}
    images = {job.node: set(job.options["images"]) for job in site.preparations}
    assert images == {"w-1": common, "cp-1": {*common, "etcd-image"}}


def list_codes(error):
    return [problem["code"] for problem in error["problem_details"]]


def print_dry_run(site, *arguments):
    with mock.patch.object(CommandContext, "renders_text", True):
        return str(site.prepare(*arguments, dry_run=True)["text"])


def test_all_hosts_are_prepared_at_once_without_changing_the_cluster(site):
    site.declare("cp-1", "cp-2", "w-1")
    nodes = copy.deepcopy(site.kube.nodes_by_name)

    report = site.prepare()

    assert (report["retcode"], report["prepared"]) == (0, ["cp-1", "cp-2", "w-1"])
    assert len({round(job.started) for job in site.preparations}) == 1
    assert (site.kube.nodes_by_name, len(site.etcd.listed), site.side_effects) == (nodes, 1, [])
    assert "3 nodes prepared" in Path(report["page"]).read_text()
    again = site.prepare()
    assert (again["unchanged"], again["prepared"], len(site.preparations)) == (
        True,
        report["prepared"],
        3,
    )


def test_preparation_has_only_the_states_of_the_host(site):
    site.declare("w-1")
    site.prepare()

    states = read_states(site, "w-1")

    arguments = [item for state in states.values() for items in state.values() for item in items]
    assert {item["tgt"] for item in arguments if "tgt" in item} == {"w-1"}
    assert {"Check node", SSH_STATE, "Reconfigure salt-minion"} < states.keys()
    assert not {"Accept key", "Cordon the node", "Run the highstate"} & states.keys()


def test_expand_does_not_repeat_the_preparation(site):
    site.declare("w-1")
    digest = site.plan()["digest"]
    site.prepare()
    assert read_deployment(site.plan(), "w-1")["prepared"]

    with mock.patch.object(site.salt_ssh, "create_shared_files", side_effect=AssertionError):
        assert site.expand(plan=digest)["retcode"] == 0

    [deployment] = site.deployments_of("w-1")
    assert "Reconfigure salt-minion" in deployment.no_ops
    assert not {"Set grains", "Check pillar before highstate"} & set(deployment.no_ops)
    overrides = deployment.options[OVERRIDES_KEY]
    assert [key for key in overrides if "name" in overrides[key]] == ["Sync module on the node"]


def test_deployed_node_is_never_prepared(site):
    site.add("w-1")
    report = site.prepare()
    assert (report["unchanged_nodes"], report["prepared"]) == (["w-1"], [])
    assert "Nothing to do" in print_dry_run(site)

    assert site.expand("w-1", redeploy=True)["retcode"] == 0

    [deployment] = site.master.jobs.values()
    assert "Reconfigure salt-minion" not in deployment.no_ops


def test_dry_run_gives_a_digest_that_only_prepare_accepts(site):
    site.declare("w-1", "w-2")
    plan = site.prepare("w-1", dry_run=True)
    assert list_steps(plan, "w-1") == ["check_ssh", "preflight", "prepare"]
    assert plan["digest"][:12] in print_dry_run(site, "w-1")
    assert site.expand("w-1", plan=plan["digest"])["error"]["code"] == "plan-changed"
    assert not site.master.jobs

    assert site.prepare(plan=plan["digest"])["prepared"] == ["w-1"]


def test_master_capacity_limits_the_preparations(site):
    site.declare("cp-1", "cp-2", "w-1")
    limit = mock.Mock(maximum=2, reason="it has few threads", hint="add some")
    with mock.patch.object(capacity, "find_deployment_limit", return_value=limit):
        site.prepare()
    first, second, third = site.preparations
    assert second.started < first.ended <= third.started


def test_failed_host_affects_no_other_and_is_resumed(site):
    site.declare("cp-1", "w-1")
    site.behaviors["cp-1"].fails_in_preparation = "No space left on device"
    report = site.prepare()
    assert (report["retcode"], report["prepared"]) == (8, ["w-1"])
    assert "prepare" in list_steps(site.plan(), "cp-1")

    site.behaviors.clear()

    assert site.prepare()["prepared"] == ["cp-1", "w-1"]
    assert len(list_preparations(site, "w-1")) == 1


def test_killed_preparation_is_finished_by_the_next_run(site):
    site.declare("w-1")
    site.run_until_killed("expand", lambda: "w-1" in site.keys.known, with_jobs=True)
    assert site.expand()["retcode"] == 0
    assert len(site.preparations) == 2


def test_upgrade_prepares_the_host_again_and_checks_it_last(site):
    site.declare("w-1")
    site.prepare()
    site.opts["file_roots"]["metalk8s-134.0.1"] = site.opts["file_roots"][f"metalk8s-{VERSION}"]
    site.pillar["defaults"]["version"] = "134.0.1"
    site.node("boot")["metadata"]["labels"][manifest.VERSION_LABEL] = "134.0.1"

    assert site.expand()["retcode"] == 0

    states = read_states(site, "w-1")
    assert (SSH_STATE in states, "Check node" in states) == (True, False)
    assert list(states)[-1] == "Check the host"
    assert VERSION not in str(states)


def test_skipped_checks_run_with_the_declared_roles(site):
    site.declare("cp-1", "w-1", "w-2")
    site.prepare()
    site.minions.answers["w-1", "metalk8s_checks.node"] = "firewalld conflicts"
    nodes = settings.parse(site.pillar).nodes

    problems = site.expand()["error"]["problem_details"]

    assert [(each["node"], each["code"]) for each in problems] == [("w-1", "deployment")]
    checked_roles = {
        name: arguments[0]["roles"]
        for names, function, arguments in site.minions.asked
        if function == "metalk8s_checks.node"
        for name in names
    }
    assert checked_roles == {name: list(node.roles) for name, node in nodes.items()}


def test_unfinished_work_stays_for_the_next_expand(site):
    site.declare("cp-1", "w-1")
    site.run_until_killed("expand cp-1", lambda: site.member("cp-1"), with_jobs=True)
    before = read_journal(site.kube)

    assert site.prepare("w-1")["prepared"] == ["w-1"]

    after = read_journal(site.kube)
    assert site.member("cp-1").learner
    assert after.nodes == before.nodes


@pytest.mark.parametrize("evidence", ["Node", "minion", "files", "failed deployment"])
def test_only_a_new_host_is_prepared(site, evidence):
    site.declare("w-1", "w-2", fails_in_highstate="broken")
    if evidence == "Node":
        site.call("register", "w-1")
    elif evidence == "minion":
        site.keys.known["w-1"] = (ACCEPTED, "key")
    elif evidence == "files":
        site.machine("w-1").install_minion("w-1")
        site.machine("w-1").start(KUBELET)
    else:
        site.expand("w-1")

    assert list_codes(site.prepare("w-1", dry_run=True)["refusal"]) == ["host-not-new"]
    assert "remove_node w-1" in print_dry_run(site)
    report = site.prepare()
    assert (report["retcode"], report["prepared"]) == (5, ["w-2"])


def test_deploy_node_does_everything_without_adjustments(site):
    site.declare("w-1")
    site.pillar["adjust_deployment"] = False
    assert list_codes(site.prepare()["error"]) == ["preparation-unsupported"]
    assert "adjust_deployment" in print_dry_run(site)
    assert site.expand()["retcode"] == 0
    assert [job.no_ops for job in site.master.jobs.values()] == [()]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("[metalk8s.roles.minion]", "[metalk8s.roles.minion, metalk8s.secrets]"),
        ("[metalk8s.roles.minion]", "[metalk8s.roles.minion]\n    - pillar: {key: secret}"),
        ("[metalk8s.roles.minion]", "[metalk8s.roles.minion]\n    - use_in: [Set grains]"),
        ("metalk8s.salt.minion.configured", "metalk8s.renamed"),
        ("\nAccept key:", "\nOnly for a new minion: test.nop\nAccept key:"),
    ],
)
def test_unrecognized_tree_is_not_prepared(site, old, new):
    site.declare("w-1")
    site.master.edit_sls("metalk8s.orchestrate.deploy_node", old, new)
    assert list_codes(site.prepare()["error"]) == ["preparation-unsupported"]
    assert "prepare" not in list_steps(site.plan(), "w-1")


def test_undeclared_node_is_deployed_in_one_step(site):
    plan = site.plan("w-1", profile="worker", address="192.0.2.2")
    assert "prepare" not in list_steps(plan, "w-1")


def test_hosts_behind_the_canary_are_prepared_without_a_node(site):
    site.declare("cp-1", "cp-2", "w-1")
    site.monitor_pod_network()
    registered_at = {}

    def watch():
        for name in site.kube.nodes_by_name:
            registered_at.setdefault(name, site.clock.time)

    site.on_tick = watch

    assert site.expand()["retcode"] == 0

    [canary] = site.deployments_of("cp-1")
    for name in ("cp-2", "w-1"):
        assert list_preparations(site, name)[0].ended < canary.ended <= registered_at[name]


def test_hosts_stay_prepared_if_the_canary_is_cut_off(site):
    site.declare("w-1", "w-2", "w-3", pod_network="True")
    site.behaviors["w-2"].fails_in_preparation = "broken"
    site.monitor_pod_network()

    report = site.expand()

    assert read_deployment(report, "w-2")["error"]["code"] == "orchestration-failed"
    assert read_deployment(report, "w-3")["error"]["code"] == "pod-network-unconfirmed"
    assert site.prepare("w-3")["unchanged"]


def test_max_parallel_of_one_runs_one_job_at_a_time(site):
    site.declare("cp-1", "cp-2", "w-1", "w-2")
    assert site.expand(max_parallel=1)["retcode"] == 0
    times = [time for job in site.master.jobs.values() for time in (job.started, job.ended)]
    assert len(site.master.jobs) == 8
    assert times == sorted(times)


@pytest.mark.parametrize("function", ["prepare", "expand"])
def test_identical_failures_stop_further_preparations(site, function):
    site.declare(*WORKERS, fails_in_preparation="broken")
    report = site.call(function, max_parallel=1)
    assert [node["name"] for node in report["nodes"] if node["skipped"]] == WORKERS[3:]


def test_identical_deployment_failures_stop_further_preparations(site):
    site.declare(*WORKERS, fails_in_highstate="broken")
    site.expand(max_parallel=1)
    assert [job.node for job in site.preparations] == WORKERS[:3]


def test_stop_lets_the_running_preparation_finish(site):
    site.declare("w-1", "w-2")
    site.on_tick = lambda: site.preparations and site.request_stop()
    report = site.prepare(max_parallel=1)
    assert (report["retcode"], report["prepared"]) == (10, ["w-1"])
    assert report["command"] == "salt-run metalk8s_expand.prepare max_parallel=1"


def test_roster_has_a_host_only_while_it_is_being_prepared(site):
    site.declare("w-1")
    site.opts["roster_defaults"] = {"minion_opts": {"use_superseded": ["module.run"]}}
    path = ROOT / "salt/_roster/metalk8s_expand_preparing.py"
    targets = runpy.run_path(str(path), {"__opts__": site.opts})["targets"]
    entries = {}
    site.on_tick = lambda: site.preparations and entries.update(targets("w-1"))

    site.prepare()

    assert entries["w-1"]["host"] == "192.0.2.2"
    assert entries["w-1"]["minion_opts"] == {"use_superseded": ["module.run"]}
    with pytest.raises(SaltClientError):
        targets("w-1")


def test_master_without_etcd_holds_up_no_preparation(site):
    site.declare("cp-1", "w-1")
    site.pillar["nodes"]["cp-1"] = {"roles": ["master"], "address": "192.0.2.2"}
    assert site.expand()["retcode"] == 0
    first, second = site.preparations
    assert second.started < first.ended


def test_plan_warns_if_a_preparation_cannot_be_finished(site):
    site.declare("w-1")
    site.behaviors["w-1"].fails_in_preparation = "broken"
    site.prepare()
    site.pillar["adjust_deployment"] = False
    assert "preparation-outdated" in [each["code"] for each in site.plan()["warning_details"]]


def test_fault_on_the_master_is_not_blamed_on_the_tree(site):
    site.declare("w-1")
    with mock.patch.object(inspection, "open_renderer", side_effect=UnreachableError("no pillar")):
        assert list_codes(site.prepare()["error"]) == ["inspection-failed"]


def test_plan_explains_only_a_repeated_preparation(site):
    site.declare("w-1")
    site.behaviors["w-1"].fails_in_preparation = "broken"
    site.prepare()
    site.declare("w-2")

    workers = site.plan()["workers"]
    with mock.patch.dict(site.opts, {"__cli": "salt-run", "output": None}):
        causes = site.plan()["text"].partition("Why:")[2].partition("Order:")[0]

    states = [(each["prepared_before"], each["registered"], each["deployed"]) for each in workers]
    assert states == [(True, False, False), (False, False, False)]
    assert ("w-1" in causes, "w-2" in causes) == (True, False)


@pytest.mark.parametrize(
    ("unprepared", "prepared"), [("w-1", "w-2,w-3"), ("cp-1", "w-1,w-2"), ("cp-1", "cp-2,w-1")]
)
def test_prepared_hosts_do_not_wait_for_an_unprepared_canary(site, unprepared, prepared):
    names = prepared.split(",")
    site.declare(unprepared, *names)
    site.monitor_pod_network()
    assert site.prepare(prepared)["ok"]

    assert site.plan()["canary"] == names[0]
    assert site.expand()["ok"]

    assert site.deployments[0].node == names[0]
    assert site.deployments[0].started < list_preparations(site, unprepared)[0].ended
