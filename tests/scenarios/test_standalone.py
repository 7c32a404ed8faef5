"""The standalone deployment: a worker that takes on roles, and runs that follow their plan."""

import copy

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from tests.simulation import library
from tests.simulation.cluster import STANDALONE
from tests.simulation.examples import ROLE_PREFIX, create_cluster
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

NAMES = ["infra-1", "w-1"]
FULL_DISK = hosts.directory_with("/var/lib/etcd", mount="/e", free_mb=1)
FULL_DISK = {"directories": hosts.facts(FULL_DISK)["directories"]}
ETCD_DATA = "/var/lib/etcd/member"
ETCD_POD = "/etc/kubernetes/manifests/etcd.yaml"


class TestAddedRoles:
    @pytest.fixture
    def cluster(self, tmp_path):
        cluster = create_cluster(tmp_path, STANDALONE, ["w-1"])
        self.add_roles(cluster, "etcd")
        return cluster

    def add_roles(self, cluster, *roles):
        entry = {"roles": ["node", *roles], "address": cluster.addresses["w-1"]}
        cluster.pillar["nodes"]["w-1"] = entry

    def list_failed_checks(self, cluster):
        with library.restore("CHECKS"):
            findings = cluster.call("preflight")["findings"]
        return [finding["check"] for finding in findings if finding["severity"] == "error"]

    def has_etcd_role(self, cluster):
        return ROLE_PREFIX + "etcd" in cluster.node("w-1")["metadata"]["labels"]

    def fail(self, cluster):
        cluster.behaviors["w-1"].etcd_starts = False
        assert cluster.expand("w-1", redeploy=True)["retcode"] == 8
        assert (self.has_etcd_role(cluster), cluster.member("w-1")) == (False, None)

    @pytest.mark.parametrize(
        ("roles", "facts", "failed"),
        [
            (["etcd", "master"], {"ports": [22, 7443, 10250]}, []),
            (["etcd", "master"], {"ports": [6443]}, ["ports"]),
            (["etcd"], {"ports": [2380]}, ["ports"]),
            (["etcd"], {"leftovers": [ETCD_DATA]}, ["leftovers"]),
            (["etcd"], FULL_DISK, ["disk"]),
            (["infra"], {"ports": [2380], "leftovers": [ETCD_DATA]}, []),
        ],
    )
    def test_host_is_checked_for_the_new_roles(self, cluster, roles, facts, failed):
        self.add_roles(cluster, *roles)
        cluster.machine("w-1").host_facts = facts

        assert self.list_failed_checks(cluster) == failed

    def test_host_is_asked_for_the_static_pods_of_the_new_roles(self, cluster):
        cluster.machine("w-1").installed.add("etcd")

        assert self.list_failed_checks(cluster) == ["leftovers"]

    def test_one_orchestration_prepares_the_host_and_joins_it(self, cluster):
        assert cluster.expand("w-1", redeploy=True)["ok"]

        [job] = cluster.master.jobs.values()
        assert (self.has_etcd_role(cluster), cluster.member("w-1").learner) == (True, False)
        assert job.options.keys() == {"node_name", "epoch"}

    def test_failure_removes_the_learner_then_its_pod_and_then_its_data(self, cluster):
        def write_data():
            cluster.machine("w-1").stopped.add("etcd")
            cluster.machine("w-1").member_id = cluster.member("w-1").id

        cluster.when(lambda: cluster.nodes_with("etcd started"), write_data)
        pods = cluster.kube.objects["/api/v1/namespaces/kube-system/pods"]

        self.fail(cluster)

        kinds = [event.kind for event in cluster.events]
        order = [
            kinds.index(each) for each in ("learner removed", "manifest removed", "etcd cleared")
        ]
        assert (order, "etcd-w-1" in pods) == (sorted(order), False)

    @pytest.mark.parametrize(
        "obstacle", ["ERROR", True], ids=["manifest stays", "etcd keeps running"]
    )
    def test_data_stays_with_etcd_and_does_not_block_the_next_attempt(self, cluster, obstacle):
        cluster.minions.answers["w-1", "file.remove"] = obstacle
        cluster.minions.answers["w-1", "file.directory_exists"] = True

        self.fail(cluster)

        cluster.machine("w-1").host_facts = {"leftovers": [ETCD_POD, ETCD_DATA]}
        assert (cluster.nodes_with("etcd cleared"), self.list_failed_checks(cluster)) == ([], [])


CHANGES = {
    "labeled": lambda cluster, name: cluster.node(name)["metadata"]["labels"].update(
        {STALE_PROXY_LABEL: "true"}
    ),
    "down": lambda cluster, name: cluster.stop_kubelet(name),
    "cordoned": lambda cluster, name: cluster.cordon(name),
    "deleted": lambda cluster, name: cluster.delete_node(name),
    "relabeled": lambda cluster, name: cluster.declare_like(name, name, labels={"rack": "a"}),
}


@settings(max_examples=settings.default.max_examples // 8, phases=[Phase.generate])
@given(
    failed=st.sampled_from([None, *NAMES]),
    changes=st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from([*CHANGES])), max_size=4),
    selected=st.sampled_from(["*", *NAMES]),
)
def test_run_changes_only_what_its_plan_lists(tmp_path_factory, failed, changes, selected):
    cluster = create_cluster(tmp_path_factory.mktemp("cluster"), STANDALONE, ())
    cluster.declare(*NAMES)
    cluster.behaviors[failed].fails_in_highstate = "it broke"
    assert cluster.expand()["retcode"] == (8 if failed else 0)
    cluster.declare(*NAMES)
    for name, change in changes:
        if name in cluster.kube.nodes_by_name:
            CHANGES[change](cluster, name)
    cluster.wait(60)
    cluster.forget_events()
    before = copy.deepcopy(cluster.kube.nodes_by_name)

    plan, report = cluster.plan(selected), cluster.expand(selected)

    changing = {name for wave in plan["waves"] for name in wave["nodes"]}
    after = cluster.kube.nodes_by_name
    changed = {name for name in {*before, *after} if before.get(name) != after.get(name)}
    assert changed.union(cluster.nodes_with("proxy reloaded")) <= changing.union(
        plan["api_proxies"]
    )
    assert {job.node for job in cluster.master.jobs.values()} <= changing
    if report.get("unchanged") or not (changing or plan["pending_work"]):
        assert cluster.changes == []
