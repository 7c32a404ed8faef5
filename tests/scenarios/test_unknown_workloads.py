"""What we do not know to be safe is not."""

import pytest

from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from tests.fakes.pods import EMPTY
from tests.scenarios.test_reboots import add_pod, read_consent, start_database
from tests.simulation import situations
from tests.simulation.cluster import METALK8S

pytestmark = pytest.mark.heavy

STATEFUL = {"kind": "StatefulSet", "plural": "statefulsets"}
functions = pytest.mark.parametrize("function", ["remove_node", "reboot_node"])


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S, ("cp-1", "cp-2", "w-1", "w-2"))


@functions
@pytest.mark.parametrize(
    ("source", "exit_code"),
    [
        ({"ephemeral": {"volumeClaimTemplate": {}}}, 5),
        ({"csi": {"driver": "scratch.example.com"}}, 5),
        ({"futureKind": {}}, 5),
        ({"csi": {"driver": "secrets-store.csi.k8s.io", "readOnly": True}}, 0),
        ({"nfs": {"server": "nas", "path": "/"}}, 0),
        ({"downwardAPI": {}}, 0),
    ],
)
def test_volume_needs_consent_unless_it_survives(operator, cluster, function, source, exit_code):
    cluster.replica_sets.start("web", "w-1", volumes=[{"name": "files", **source}])

    outcome = operator.run(f"{function} w-1")

    assert outcome.exit_code == exit_code
    if exit_code:
        assert read_consent(outcome) == "ns/web:data"
        assert operator.run(outcome.advice[0]).exit_code == 0


def test_label_that_a_daemon_set_selects_guards_its_files(operator, cluster):
    cluster.pillar["nodes"]["w-1"]["labels"] = {"agent": "on"}
    assert cluster.expand("w-1")["ok"]
    add_pod(cluster, "ns/agent", "DaemonSet", EMPTY, nodeSelector={"agent": "on"})
    cluster.pillar["nodes"]["w-1"]["labels"] = {}

    outcome = operator.run("expand w-1")

    assert (outcome.exit_code, read_consent(outcome)) == (5, "ns/agent:data")
    assert cluster.run(outcome.advice[0])["accepted_losses"]


@pytest.mark.parametrize("group", ["example.com", "apps"])
@pytest.mark.parametrize(("policy", "exit_code"), [("Never", 7), ("Always", 0)])
def test_pod_of_an_unknown_controller_may_not_come_back(
    operator, cluster, policy, exit_code, group
):
    kind = {"kind": "Workflow", "group": group, "plural": "workflows"}
    cluster.replica_sets.start("build", "w-1", volumes=[EMPTY], restartPolicy=policy, **kind)

    outcome = operator.run("remove_node w-1 accept_loss=ns/build:data drain_timeout_s=20")

    assert (outcome.exit_code, "build-1" in cluster.kube.evicted) == (exit_code, not exit_code)


@functions
@pytest.mark.parametrize(
    ("spec", "exit_code"),
    [
        ({"volumes": [{"name": "a", "configMap": {"name": "gone"}}]}, 5),
        ({"volumes": [{"name": "a", "secret": {"secretName": "gone"}}]}, 5),
        ({"volumes": [{"name": "a", "projected": {"sources": [{"secret": {"name": "gone"}}]}}]}, 5),
        ({"volumes": [{"name": "a", "configMap": {"name": "web", "items": [{"key": "b"}]}}]}, 5),
        ({"initContainers": [{"name": "a", "envFrom": [{"configMapRef": {"name": "gone"}}]}]}, 5),
        ({"volumes": [{"name": "a", "configMap": {"name": "gone", "optional": True}}]}, 0),
        ({"volumes": [{"name": "a", "configMap": {"name": "web", "items": [{"key": "a"}]}}]}, 0),
    ],
)
def test_pod_needs_what_it_has_started_with(operator, cluster, function, spec, exit_code):
    config = {"metadata": {"name": "web"}, "data": {"a": ""}}
    cluster.kube.put("/api/v1/namespaces/ns/configmaps", config)
    cluster.replica_sets.start("web", "w-1", **spec)

    outcome = operator.run(f"{function} w-1")

    assert (outcome.exit_code, bool(outcome.events)) == (exit_code, not exit_code)


def test_claim_that_is_being_deleted_goes_with_its_pod(operator, cluster):
    start_database(cluster)
    claim = cluster.kube.objects["/api/v1/namespaces/ns/persistentvolumeclaims"]["db"]
    claim["metadata"]["deletionTimestamp"] = "2027-01-01T00:00:00Z"

    assert read_consent(operator.run("reboot_node w-1")) == "ns/db"


@functions
@pytest.mark.parametrize("is_approved", [False, True])
def test_stateful_set_that_lacks_a_pod_keeps_the_others(operator, cluster, function, is_approved):
    sets = cluster.replica_sets
    sets.start("db", "w-1", "w-2", "cp-1", **STATEFUL)
    sets.list_pods("db")[1]["status"]["conditions"] = []
    sets.frozen.add("db-2")
    command = f"{function} w-1 drain_timeout_s=20"
    if is_approved:
        [command] = cluster.list_approvals(f"{command} dry_run=True")

    outcome = operator.run(command)

    assert (outcome.exit_code, "db-1" in cluster.kube.evicted) == (7, False)
    [advice] = [each for each in outcome.error_advice if "accept_loss" in each]
    report = cluster.follow_preview(advice) if is_approved else cluster.run(advice)
    assert (report["retcode"], report["accepted_losses"][0]["name"]) == (0, "ns/db")


@pytest.mark.parametrize("nodes", [("w-1", "w-1", "cp-1"), ("w-1", "w-2", "cp-1")])
@functions
def test_members_of_a_stateful_set_take_turns(operator, cluster, function, nodes):
    cluster.replica_sets.start("db", *nodes, **STATEFUL)
    counts, cluster.clock.min_pause_s = [], 0
    cluster.on_tick = lambda: counts.append(cluster.replica_sets.count_ready("db"))

    assert operator.execute(f"{function} w-1,w-2 max_parallel=2").exit_code == 0
    assert min(counts) == 2


@functions
def test_member_in_a_crash_loop_does_not_count(operator, cluster, function):
    sets = cluster.replica_sets
    sets.start("db", "w-1", "w-2", "cp-1", **STATEFUL)
    cluster.on_tick = lambda: sets.restart(sets.list_pods("db")[1], 5, 9, is_ready=True)

    assert operator.execute(f"{function} w-1 drain_timeout_s=60").exit_code == 7
    assert "db-1" not in cluster.kube.evicted


@functions
def test_members_that_can_only_run_on_one_node_need_consent(operator, cluster, function):
    cluster.replica_sets.start("db", "w-1", "w-1", nodeSelector={HOSTNAME_LABEL: "w-1"}, **STATEFUL)

    outcome = operator.run(f"{function} w-1")

    assert (outcome.exit_code, read_consent(outcome)) == (5, "ns/db")
    assert cluster.follow_preview(f"{outcome.advice[0]} dry_run=True")["ok"]


def test_budget_decides_for_a_stateful_set(operator, cluster):
    cluster.replica_sets.start("db", "w-1", "w-1", "w-2", **STATEFUL)
    cluster.replica_sets.protect("db", 1)
    counts, cluster.clock.min_pause_s = [], 0
    cluster.on_tick = lambda: counts.append(cluster.replica_sets.count_ready("db"))

    assert (operator.execute("remove_node w-1").exit_code, min(counts)) == (0, 1)


def test_glob_for_namespaces_covers_no_workload(operator, cluster):
    cluster.replica_sets.start("api-dev", "w-1", volumes=[EMPTY])

    assert operator.run("remove_node w-1 accept_loss='*-dev:data'").exit_code == 5
    assert operator.run("remove_node w-1 accept_loss='n*:data' dry_run=True").exit_code == 0


@pytest.mark.parametrize(
    ("module", "name", "program"),
    [
        ("cmd", "subscription-manager register --activationkey=s3cr3t", "subscription-manager"),
        ("cmd", "mysql -ps3cr3t", "mysql"),
        ("cmd", "KEY='a s3cr3t' register\nreboot", "register"),
        ("cmd", "curl https://hooks.example.com/T1/s3cr3t", "curl"),
        ("http", "https://hooks.example.com/T1/s3cr3t", "hooks.example.com"),
        ("module", "login s3cr3t", "login"),
    ],
)
def test_failed_command_is_quoted_without_its_arguments(cluster, module, name, program):
    state_id = "enroll" if module == "module" else name
    state = {
        "__id__": state_id,
        "result": False,
        "comment": f"Command '{name}' failed with return code: 3" if module != "http" else name,
        "changes": {"retcode": 3, "stderr": "denied" + f": {name.split()[-1]}" * (module == "cmd")},
    }
    cluster.behaviors["w-1"].state_result = {f"{module}_|-{state_id}_|-{name}_|-run": state}

    report = cluster.run("reboot_node w-1 sls=patch")

    assert "s3cr3t" not in str([report, cluster.master.read_cache(), cluster.kube.objects])
    assert all(
        each in report["nodes"][0]["error"]["text"] for each in (program, "denied", "code 3")
    )
