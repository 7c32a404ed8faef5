"""Expand a standalone cluster from blank hosts, and inspect and disturb the result."""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml
from cryptography import x509

from tests.lab import disruption, faults, writer
from tests.lab.hosts import (
    ETCDCTL,
    PILLAR,
    SALTENV,
    get,
    is_true,
    kill_master,
    kubectl,
    lab,
    names,
    on,
    restart_master,
    run_successfully,
    runner,
    running,
    until,
)
from tests.lab.members import MEMBERS
from tests.lab.preparation import prepare_and_check
from tests.lab.snapshots import changes, keeps, new_cluster
from tests.lab.standalone import PREPARED_HOSTS, SECOND_WORKER, expanded, prepared, two_workers
from tests.timing import does_not_hang

DECLARED = ["cp-1", "cp-2", "infra-1", "worker-1"]
# The runner's own process: the titles of its orchestrations begin with its command, too.
RUNNER = "metalk8s_expand.expand worker-1.*MainProcess"
# The process of a state job that waits.
SLEEPS = ("pgrep", "--full", "--exact", "sleep 60")
ROLES = {
    "cp-1": {"master", "etcd"},
    "cp-2": {"master", "etcd"},
    "infra-1": {"infra"},
    "worker-1": {"node"},
}
TAINTS = {
    "cp-1": {"master", "etcd"},
    "cp-2": {"master", "etcd"},
    "infra-1": {"infra"},
    "worker-1": set(),
}
ETCD_NODE = ("worker-3", "roles=[etcd]", "taints=[etcd]", "address=10.200.0.16")
PREFIX = "node-role.kubernetes.io/"


@pytest.fixture
def pillar() -> Iterator[str]:
    """Yield the text of the declaration, and restore it after the test."""
    before = on("bootstrap", "cat", PILLAR).stdout
    yield before
    declare(before)


def declare(text: str) -> None:
    """Write the declaration as an operator would."""
    on("bootstrap", "tee", PILLAR, stdin=text)


def nothing_was_done() -> None:
    """Check that the bootstrap node has the only Node and the only minion key."""
    assert names(get("nodes")) == ["bootstrap"]
    keys = json.loads(on("bootstrap", "salt-key", "--out=json", "--list=all").stdout)
    assert keys["minions"] == ["bootstrap"]
    assert keys["minions_pre"] == []


@keeps(new_cluster)
def test_hosts_are_blank() -> None:
    """A host has no Kubernetes, containerd or Salt before the expansion."""
    process = on(
        "worker-1",
        "sh",
        "-c",
        "command -v kubelet containerd ctr runc salt-minion kubectl; ls /opt /etc/kubernetes /etc/salt",
        check=False,
    )
    assert process.stdout.split() in ([], ["/opt:"])


@keeps(new_cluster)
def test_plan_changes_nothing() -> None:
    """The plan names every step of every node, and the cluster does not change."""
    before = get("nodes")["metadata"]["resourceVersion"], names(get("nodes"))
    code, plan, _ = runner("plan")
    assert code == 0
    assert [node_plan["node"] for node_plan in plan["control_plane"]] == ["cp-1", "cp-2"]
    assert [node_plan["node"] for node_plan in plan["workers"]] == ["infra-1", "worker-1"]
    steps = [step["name"] for step in plan["workers"][0]["steps"]]
    assert steps == [
        "check_ssh", "preflight", "prepare", "register", "deploy", "verify", "uncordon",
    ]  # fmt: skip
    assert names(get("nodes")) == before[1]


@pytest.mark.parametrize("name", DECLARED)
@keeps(new_cluster)
def test_manifest_is_accepted_by_the_api(name: str) -> None:
    """The API accepts the output of ``manifest`` unchanged."""
    text = on("bootstrap", "salt-run", "metalk8s_expand.manifest", name).stdout
    assert "created (server dry run)" in kubectl(
        "apply", "--dry-run=server", "--filename=-", stdin=text
    )


@pytest.mark.parametrize(
    ("old", "new", "code", "words"),
    [
        ("profile: worker\n", "profile: wroker\n", 2, ["worker-1", "profile", "wroker", "worker"]),
        ("10.200.0.14", "10.200.0.99", 4, ["worker-1", "10.200.0.99"]),
    ],
    ids=["unknown profile", "dead host"],
)
@keeps(new_cluster)
def test_bad_input_changes_nothing(
    pillar: str, old: str, new: str, code: int, words: list[str]
) -> None:
    """The error names the node, the key and a fix, and no Node is registered."""
    assert old in pillar
    declare(pillar.replace(old, new))
    exit_code, result, _ = runner("expand")
    assert exit_code == code
    assert all(word in result["error"]["text"] for word in words), result["error"]["text"]
    assert result["error"]["hint"] or all(
        problem.get("remedy") for problem in result["error"]["problems"]
    )
    nothing_was_done()


@pytest.mark.full
@keeps(new_cluster)
def test_declared_host_key_replaces_known_hosts(pillar: str) -> None:
    """With an empty known_hosts, the host is reachable only if its real key is declared."""
    right, wrong = (
        on(name, "cat", "/etc/ssh/ssh_host_ed25519_key.pub").stdout.strip()
        for name in ("worker-1", "infra-1")
    )
    known_hosts = on("bootstrap", "cat", "/etc/metalk8s/pki/known_hosts").stdout
    try:
        on("bootstrap", "tee", "/etc/metalk8s/pki/known_hosts", stdin="")
        for key, code in ((right, 0), (wrong, 4)):
            declare(pillar.rstrip() + f"\n      ssh: {{host_key: '{key}'}}\n")
            exit_code, result, _ = runner("check_ssh", "worker-1")
            assert exit_code == code, result
        assert result["unreachable"]["worker-1"]["cause"] == "host-key-changed"
        ping = ("salt-ssh", "--roster", "metalk8s_expand", "worker-1", "test.ping")
        assert on("bootstrap", *ping, check=False).returncode != 0
        declare(pillar)
        assert (
            runner("check_ssh", "worker-1")[1]["unreachable"]["worker-1"]["cause"]
            == "host-key-unknown"
        )
    finally:
        on("bootstrap", "tee", "/etc/metalk8s/pki/known_hosts", stdin=known_hosts)


@keeps(new_cluster)
def test_unknown_node_changes_nothing() -> None:
    """A name that the pillar does not declare is rejected."""
    code, result, _ = runner("add_node", "worker-11")
    assert code == 2
    assert "worker-11" in result["error"]["text"]
    assert "worker-1" in result["error"]["text"], "the nearest declared name is proposed"
    nothing_was_done()


@changes(new_cluster, into=prepared)
def test_prepare_does_not_change_the_cluster() -> None:
    prepare_and_check(*PREPARED_HOSTS)


@changes(prepared, into=expanded)
def test_expand_adds_all_declared_nodes() -> None:
    """One command builds the documented architecture.

    Meanwhile a client writes to the API, and a second ``expand`` fails because of the lock.
    """
    digest = runner("plan")[1]["digest"]
    with (
        disruption.observe(["bootstrap", *DECLARED]) as observed,
        writer.writing() as written,
        ThreadPoolExecutor(1) as pool,
    ):
        first_run = pool.submit(runner, "expand", f"plan={digest[:16]}", "probe=True", timeout=1800)
        deadline = time.monotonic() + 300
        while "holderIdentity" not in kubectl(
            "-n",
            "kube-system",
            "get",
            "lease",
            "metalk8s-expand",
            "-o",
            "yaml",
            "--ignore-not-found",
        ):
            assert time.monotonic() < deadline
            time.sleep(0.5)
        second_code, second_result, _ = runner("expand")
        assert second_code == 9, second_result
        assert "bootstrap" in second_result["error"]["text"], (
            "it says on which host the first one runs"
        )
        code, report, process = first_run.result()
    assert code == 0, json.dumps(report, indent=1)[-6000:] + process.stderr[-3000:]
    assert report["ok"]
    assert [node["name"] for node in report["nodes"]] == DECLARED
    assert all(step["ok"] for node in report["nodes"] for step in node["steps"])
    assert "cp-2" in process.stderr, "progress is told on stderr"
    print(
        f"\nexpand took {report['elapsed']:.1f} s; longest pause between acknowledged writes {written.longest_pause:.2f} s"
    )
    for node in report["nodes"]:
        print(
            f"  {node['name']}: "
            + ", ".join(f"{step['name']} {step['elapsed']:.1f}" for step in node["steps"])
        )
    disruption.assert_unnoticed(observed)
    assert written.count > 50
    # This checks availability, not speed: while etcd has quorum, a pause lasts about a second.
    assert written.longest_pause < 30


@pytest.mark.parametrize("name", DECLARED)
@keeps(expanded)
def test_node_is_as_declared(name: str) -> None:
    """The Node is Ready and schedulable, with the declared roles and taints."""
    node = get("node", name)
    assert is_true(node, "Ready")
    assert {
        key.removeprefix(PREFIX) for key in node["metadata"]["labels"] if key.startswith(PREFIX)
    } == ROLES[name]
    taints = node["spec"].get("taints", [])
    assert {taint["key"].removeprefix(PREFIX) for taint in taints} == TAINTS[name]
    assert not node["spec"].get("unschedulable")
    assert "node.kubernetes.io/exclude-disruption" not in node["metadata"]["labels"]


@pytest.mark.parametrize("name", MEMBERS)
@keeps(expanded)
def test_control_plane_pods_run(name: str) -> None:
    """The static Pods of a control-plane node are Ready on it."""
    for component in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"):
        assert is_true(get("--namespace=kube-system", "pod", f"{component}-{name}"), "Ready")


@keeps(expanded)
def test_etcd_has_three_voters_of_one_cluster() -> None:
    """All three members are voters and agree on cluster and leader."""
    member_list = json.loads(
        kubectl(
            "--namespace=kube-system",
            "exec",
            "etcd-bootstrap",
            "--",
            *ETCDCTL.split(),
            "member",
            "list",
            "--write-out=json",
        )
    )
    assert sorted(member["name"] for member in member_list["members"]) == MEMBERS
    assert not any(member.get("isLearner") for member in member_list["members"])
    statuses = json.loads(
        kubectl(
            "--namespace=kube-system",
            "exec",
            "etcd-bootstrap",
            "--",
            *ETCDCTL.split(),
            "endpoint",
            "status",
            "--cluster",
            "--write-out=json",
        )
    )
    assert len({status["Status"]["header"]["cluster_id"] for status in statuses}) == 1
    assert len({status["Status"]["leader"] for status in statuses}) == 1


@keeps(expanded)
def test_every_api_server_is_an_endpoint() -> None:
    """The ``kubernetes`` Service has all three API servers as endpoints."""
    slices = get("endpointslices", "--selector=kubernetes.io/service-name=kubernetes")["items"]
    addresses = sorted(
        address
        for endpoint_slice in slices
        for endpoint in endpoint_slice["endpoints"]
        for address in endpoint["addresses"]
    )
    assert addresses == ["10.200.0.10", "10.200.0.11", "10.200.0.12"]


@keeps(expanded)
def test_services_survive_a_restart_of_kube_proxy() -> None:
    """A new kube-proxy starts with a full sync, which deletes the rules it does not recognize."""
    address = get("service", "kubernetes")["spec"]["clusterIP"]
    curl = ("curl", "--silent", "--show-error", "--max-time", "30")

    def has_synced() -> bool:
        metrics = on("infra-1", *curl, "http://127.0.0.1:10249/metrics", check=False).stdout
        return bool(re.search(r'sync_proxy_rules_last_timestamp_seconds.*"IPv4"} [1-9]', metrics))

    pod = ("--selector=app=kube-proxy", "--field-selector=spec.nodeName=infra-1")
    assert "deleted" in kubectl("--namespace=kube-system", "delete", "pods", *pod)
    until("the new kube-proxy to sync", has_synced)

    assert on("infra-1", *curl, "--insecure", f"https://{address}/livez").stdout == "ok"


@keeps(expanded)
def test_dns_runs_on_two_nodes() -> None:
    """CoreDNS survives the loss of either infra node."""
    pods = get("--namespace=kube-system", "pods", "--selector=k8s-app=kube-dns")["items"]
    assert sorted(pod["spec"]["nodeName"] for pod in pods if is_true(pod, "Ready")) == [
        "bootstrap",
        "infra-1",
    ]


@keeps(expanded)
def test_infra_node_runs_no_ordinary_pod() -> None:
    """The dedicated infra node runs DaemonSets and CoreDNS only."""
    kubectl(
        "create",
        "deployment",
        "ordinary",
        "--image=docker.io/library/busybox:1.37",
        "--replicas=6",
        "--",
        "sleep",
        "600",
    )
    try:
        kubectl("wait", "deployment/ordinary", "--for=condition=Available", "--timeout=120s")
        pods = get("pods", "--selector=app=ordinary")["items"]
        assert {pod["spec"]["nodeName"] for pod in pods} == {"worker-1"}
    finally:
        kubectl("delete", "deployment", "ordinary")
        kubectl("delete", "pods", "--selector=app=ordinary", "--now", "--ignore-not-found")


@keeps(expanded)
def test_probe_leaves_nothing_behind() -> None:
    """The Pods and Services of the probe are deleted."""
    deadline = time.monotonic() + 300
    while leftovers := names(get("--namespace=metalk8s-expand-probe", "pods,services")):
        assert time.monotonic() < deadline, leftovers
        time.sleep(1)


@keeps(expanded)
def test_second_expand_changes_nothing() -> None:
    """The second run reports no change and writes no Node."""
    versions = [
        (node["metadata"]["name"], node["metadata"].get("managedFields", [{}])[0])
        for node in get("nodes", "--show-managed-fields=true")["items"]
    ]
    # The run must not wait for any timeout to expire. `make bench` measures its speed.
    with does_not_hang():
        code, report, _ = runner("expand")
    assert (code, report["unchanged"], report["nodes"]) == (0, True, [])
    assert [note for note in report["notes"] if "nothing to change" in note] == [
        f"{name}: nothing to change" for name in DECLARED
    ]
    after = [
        (node["metadata"]["name"], node["metadata"].get("managedFields", [{}])[0])
        for node in get("nodes", "--show-managed-fields=true")["items"]
    ]
    assert after == versions


@keeps(expanded)
def test_health_and_status_report_ready_cluster() -> None:
    """``health`` finds no problem, and ``status`` reports every declared node as ready."""
    code, result, _ = runner("health")
    assert (code, result["healthy"]) == (0, True)
    code, result, _ = runner("status")
    assert {name: node["state"] for name, node in result["nodes"].items()} == dict.fromkeys(
        DECLARED, "ready"
    )
    run_successfully("expand")
    code, result, _ = runner("report")
    assert result["unchanged"]


def sign(minion: str, policy: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Request a certificate from the CA's minion with ``salt-call`` on a minion."""
    return on(
        minion,
        "salt-call",
        "--out=json",
        "x509.create_certificate",
        "ca_server=bootstrap",
        f"signing_policy={policy}",
        "private_key=/etc/kubernetes/pki/kubelet-client.key",
        *arguments,
        check=False,
    )


@pytest.mark.full
@keeps(expanded)
def test_generated_declaration_of_existing_nodes_plans_no_change(pillar: str) -> None:
    """Take all nodes out of the declaration: ``declare`` prints them again as they are."""
    declare("metalk8s_expand: {nodes: {}}\n")
    text = on("bootstrap", "salt-run", "metalk8s_expand.declare").stdout
    assert "# bootstrap is not described: it is the bootstrap node" in text
    declared = yaml.safe_load(text)["metalk8s_expand"]["nodes"]
    before = yaml.safe_load(pillar)["metalk8s_expand"]["nodes"]
    assert {name: (node["profile"], node["address"]) for name, node in declared.items()} == {
        name: (before[name]["profile"], before[name]["address"]) for name in DECLARED
    }
    declare(text)
    code, plan, process = runner("plan")
    assert (code, sorted(plan["unchanged"])) == (0, DECLARED), process.stderr
    assert (plan["control_plane"], plan["workers"]) == ([], [])
    assert "unclosed" not in process.stderr


@pytest.mark.parametrize(
    "policy",
    [
        "infra-1/kubelet-client",
        "cp-1/apiserver-kubelet-client",
        "bootstrap/admin",
        "cp-1/etcd-peer",
    ],
)
@keeps(expanded)
def test_worker_gets_no_certificate_of_other_node(policy: str) -> None:
    """The CA's minion decides which minion may use which signing policy."""
    process = sign("worker-1", policy)
    assert "minion not permitted to use specified signing policy" in process.stdout + process.stderr
    assert "BEGIN CERTIFICATE" not in process.stdout


@keeps(expanded)
def test_worker_cannot_choose_certificate_subject() -> None:
    """A worker gets the ordinary certificate of its node.

    Requests for system:masters, other names or the rights of a CA have no effect.
    """
    subject_arguments = [
        "O=system:masters",
        "CN=kubernetes-admin",
        "subject='O=system:masters,CN=kubernetes-admin'",
    ]
    other_arguments = [
        "subjectAltName='IP:10.200.0.10'",
        "basicConstraints='critical, CA:TRUE'",
        "copypath=/root",
    ]
    process = sign("worker-1", "worker-1/kubelet-client", *subject_arguments, *other_arguments)
    certificate = x509.load_pem_x509_certificate(json.loads(process.stdout)["local"].encode())
    assert certificate.subject.rfc4514_string() in (
        "O=system:nodes,CN=system:node:worker-1",
        "CN=system:node:worker-1,O=system:nodes",
    )
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    with pytest.raises(x509.ExtensionNotFound):
        certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    assert on("bootstrap", "sh", "-c", "ls /root/*.crt 2>/dev/null", check=False).stdout == ""


@keeps(expanded)
def test_secrets_are_on_their_nodes_only() -> None:
    """Only bootstrap has the CA keys, and only nodes with an API server have the shared keys.

    The pillar of a worker holds neither keys nor the list of nodes.
    """
    for name in ("cp-1", "cp-2", "infra-1", "worker-1"):
        ca_keys = on(name, "find", "/etc/kubernetes", "-name", "*ca.key").stdout
        assert ca_keys == ""
    sa_key_digests = {
        on(name, "sha256sum", "/etc/kubernetes/pki/sa.key").stdout.split()[0] for name in MEMBERS
    }
    assert len(sa_key_digests) == 1
    for name in ("infra-1", "worker-1"):
        assert on(name, "test", "-e", "/etc/kubernetes/pki/sa.key", check=False).returncode == 1
        pillar_keys = on(name, "salt-call", "--out=json", "pillar.ls").stdout
        assert "metalk8s_expand" not in json.loads(pillar_keys)["local"]
        metalk8s_keys = json.loads(
            on(name, "salt-call", "--out=json", "pillar.keys", "metalk8s").stdout
        )["local"]
        assert "secrets" not in metalk8s_keys
    for name in ("cp-1", "cp-2"):
        state_archives = on(
            name, "sh", "-c", "ls /var/tmp/.root_*/salt_state.tgz 2>/dev/null; true"
        ).stdout
        assert state_archives == "", "no pillar stays on the host"
    for name in MEMBERS:
        exposed_keys = on(
            name,
            "find",
            "/etc/kubernetes/pki",
            "/etc/kubernetes/encryption.conf",
            "-name",
            "*.key",
            "-perm",
            "/077",
        ).stdout
        assert exposed_keys == ""


@pytest.mark.full
@changes(expanded)
def test_add_node_takes_declaration_as_arguments() -> None:
    """``add_node`` takes the keys of a declaration as arguments and reports the same errors.

    The added node runs etcd alone, without a control plane.
    """
    code, result, _ = runner("add_node", "worker-3", "profile=wroker", "address=10.200.0.16")
    assert code == 2
    assert "wroker" in result["error"]["text"]
    code, report, process = runner("add_node", *ETCD_NODE)
    assert code == 0, json.dumps(report, indent=1)[-4000:] + process.stderr[-2000:]
    assert is_true(get("node", "worker-3"), "Ready")
    assert not get("node", "worker-3")["spec"].get("unschedulable")
    pods = get("--namespace=kube-system", "pods", "--field-selector=spec.nodeName=worker-3")
    static = [name for name in names(pods) if name.endswith("-worker-3")]
    assert static == ["etcd-worker-3"]
    member_list = kubectl(
        "--namespace=kube-system", "exec", "etcd-worker-3", "--", *ETCDCTL.split(), "member", "list"
    )
    assert [line.split(", ")[1] for line in member_list.splitlines() if ", worker-3, " in line] == [
        "started"
    ]
    assert ", true" not in member_list, "it votes"


@pytest.mark.full
@keeps(expanded)
def test_second_deployment_changes_nothing() -> None:
    """Deploy a deployed control-plane node again with the documented command.

    No state of its roles changes anything, and no container restarts.
    """
    components = ("etcd-cp-1", "kube-apiserver-cp-1")
    before = [
        get("--namespace=kube-system", "pod", name)["status"]["containerStatuses"][0]["containerID"]
        for name in components
    ]
    pillar = 'pillar={"orchestrate": {"node_name": "cp-1"}}'
    arguments = [
        "state.orchestrate",
        "metalk8s.orchestrate.deploy_node",
        f"saltenv={SALTENV}",
        pillar,
    ]
    process = on("bootstrap", "salt-run", "--out=json", *arguments, timeout=900)
    states = next(iter(json.loads(process.stdout)["data"].values()))
    assert all(state["result"] for state in states.values())
    changed = [
        name
        for name, state in states.items()
        if state["changes"] and not name.endswith("-function")
    ]
    assert not changed, json.dumps({name: states[name]["changes"] for name in changed}, indent=1)[
        :3000
    ]
    after = [
        get("--namespace=kube-system", "pod", name)["status"]["containerStatuses"][0]["containerID"]
        for name in components
    ]
    assert after == before


@pytest.mark.full
@keeps(expanded)
def test_unreachable_host_stops_expand_or_is_skipped(pillar: str) -> None:
    """One unreachable host stops the run before the first change.

    With skip_failed, the run skips the host, and its report names the host.
    """
    declare(pillar + "    worker-9:\n      profile: worker\n      address: 10.200.0.77\n")
    code, result, _ = runner("expand")
    assert code == 4
    assert "worker-9" in result["error"]["text"]
    assert "worker-9" not in names(get("nodes"))
    code, report, _ = runner("expand", "skip_failed=True")
    assert code == 0
    assert any("worker-9 was skipped" in note for note in report["notes"])
    assert "worker-9" not in names(get("nodes"))


@changes(expanded, into=two_workers)
def test_killed_run_is_resumed_by_next_call() -> None:
    """Kill the runner and the Salt master with SIGKILL during a deployment; call it again."""
    with ThreadPoolExecutor(1) as pool:
        first_run = pool.submit(
            on,
            "bootstrap",
            "salt-run",
            "metalk8s_expand.add_node",
            *SECOND_WORKER,
            timeout=600,
            check=False,
        )
        until(
            "the deployment to begin",
            lambda: bool((running() or {}).get("nodes", {}).get("worker-4", {}).get("job")),
        )
        time.sleep(5)
        on("bootstrap", "pkill", "-KILL", "-f", "metalk8s_expand.add_node.*MainProcess")
        kill_master()
        assert first_run.result().returncode != 0
    until(
        "the master to be back",
        lambda: on("bootstrap", "salt-run", "test.arg", check=False).returncode == 0,
    )
    assert (running() or {})["nodes"], "what was cut off is told"
    code, report, process = runner("add_node", *SECOND_WORKER, "wait_s=120", timeout=900)
    assert code == 0, json.dumps(report, indent=1)[-4000:] + process.stderr[-2000:]
    node_object = get("node", "worker-4")
    assert is_true(node_object, "Ready")
    assert not node_object["spec"].get("unschedulable")
    assert running() is None
    assert (
        json.loads(on("bootstrap", "salt-key", "--out=json", "--list=pre").stdout)["minions_pre"]
        == []
    )


@pytest.mark.full
@changes(two_workers)
def test_stop_ends_run_between_two_steps() -> None:
    """Call ``stop`` and ``status follow=True`` meanwhile; then the same command resumes the run."""
    kubectl("cordon", "worker-4")
    kubectl("annotate", "node", "worker-4", "metalk8s-expand.scality.com/cordoned=true")
    with ThreadPoolExecutor(2) as pool:
        first_run = pool.submit(runner, "add_node", *SECOND_WORKER, "redeploy=True", timeout=900)
        until(
            "the deployment to begin",
            lambda: bool((running() or {}).get("nodes", {}).get("worker-4", {}).get("job")),
        )
        follower = pool.submit(
            on, "bootstrap", "salt-run", "metalk8s_expand.status", "follow=True", timeout=900
        )
        code, stop_result, _ = runner("stop", "wait_s=600")
        assert (code, stop_result["ended"]) == (0, True), stop_result
        code, report, _ = first_run.result()
        assert code == 10, report
        assert "worker-4" in follower.result().stderr
    message = report["nodes"][0]["error"]["message"]
    assert "the step deploy" in message or "the step verify" in message
    assert runner("add_node", *SECOND_WORKER)[0] == 0
    assert is_true(get("node", "worker-4"), "Ready")


@pytest.mark.full
@keeps(expanded)
def test_expand_waits_for_a_state_job_started_outside_the_tool() -> None:
    """A minion runs one state job at a time. The run names the active job and waits for it."""
    with ThreadPoolExecutor(1) as pool:
        command = ("salt-call", "--local", "state.single", "cmd.run", "name=sleep 60")
        other_job = pool.submit(on, "worker-1", *command, timeout=300)
        until("the other state job to run", lambda: on("worker-1", *SLEEPS, check=False).stdout)
        process = on(
            "bootstrap", "salt-run", "metalk8s_expand.expand", "worker-1", "redeploy=True",
            timeout=900, check=False,
        )  # fmt: skip
        assert other_job.result().returncode == 0
    assert process.returncode == 0, process.stdout + process.stderr
    assert "(state.single) on worker-1, started on the node with salt-call" in process.stderr
    assert is_true(get("node", "worker-1"), "Ready")


@keeps(expanded)
def test_signal_is_acknowledged_and_ends_the_run_after_its_step() -> None:
    """SIGINT during a deployment is logged at once and gives exit code 10; a rerun resumes."""
    command = ("salt-run", "metalk8s_expand.expand", "worker-1", "redeploy=True")
    with ThreadPoolExecutor(1) as pool:
        first_run = pool.submit(on, "bootstrap", *command, timeout=900, check=False)
        until(
            "the deployment to begin",
            lambda: bool((running() or {}).get("nodes", {}).get("worker-1", {}).get("job")),
        )
        on("bootstrap", "pkill", "-INT", "-f", RUNNER)
        process = first_run.result()
    assert process.returncode == 10, process.stdout + process.stderr
    [line] = [
        line for line in process.stderr.splitlines() if "SIGINT" in line and "ends after" in line
    ]
    assert "of worker-1" in line
    assert "status follow=True" in line
    assert runner("expand", "worker-1")[0] == 0
    assert is_true(get("node", "worker-1"), "Ready")


@pytest.mark.full
@changes(expanded)
def test_signal_interrupts_the_final_wait_of_a_run() -> None:
    """No CoreDNS Pod can start, so the run would wait for minutes after its last step."""
    image = (
        '[{"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "no/image"}]'
    )
    dns = ("--namespace=kube-system", "deployment/coredns")
    kubectl("patch", *dns, "--type=json", f"--patch={image}")
    try:
        kubectl("delete", "pods", "--namespace=kube-system", "--selector=k8s-app=kube-dns")
        kubectl("label", "node", "worker-1", "metalk8s.scality.com/version-")
        command = ("salt-run", "metalk8s_expand.expand", "worker-1")
        with ThreadPoolExecutor(1) as pool:
            first_run = pool.submit(on, "bootstrap", *command, timeout=900, check=False)
            until(
                "the last step to end", lambda: (running() or {}).get("finished") == 1, timeout=300
            )
            time.sleep(3)
            with does_not_hang():
                on("bootstrap", "pkill", "-TERM", "-f", RUNNER)
                process = first_run.result()
        assert "SIGTERM: the run ends now" in process.stderr
        assert process.returncode == 10
        assert "worker-1" in process.stdout, "the report is there"
    finally:
        kubectl("rollout", "undo", *dns)
        # The Pod with the missing image blocks its replacement.
        for replicas in (0, 2):
            kubectl("scale", *dns, f"--replicas={replicas}")
        kubectl("rollout", "status", *dns)


@pytest.mark.full
@keeps(expanded)
def test_job_outlives_its_orchestration_and_is_not_rolled_back() -> None:
    """Kill only the orchestration: the minion's job continues, and the next run waits for it."""
    command = ("expand", "worker-1", "redeploy=True")
    with ThreadPoolExecutor(1) as pool:
        first_run = pool.submit(runner, *command)
        # The states of a healthy node take only two seconds, so suspend the job from the node
        # itself.
        find_job = "file=$(grep -als 'state[.]' /var/cache/salt/minion/proc/*)"
        suspend_job = f'{find_job} && pkill -STOP -f "jid=${{file##*/}}"'
        script = f"for i in $(seq 1000); do {suspend_job} && exit; sleep 0.1; done; exit 1"
        on("worker-1", "sh", "-c", script)
        try:
            on("bootstrap", "pkill", "-KILL", "-f", "fun=state.orchestrate")
            code, report, _ = first_run.result()
        finally:
            on("worker-1", "pkill", "-CONT", "-f", "salt-minion")
    assert code == 8, report
    [node] = report["nodes"]
    assert "a job is still running on its host" in node["undone"][0], node
    assert runner("expand", "worker-1")[0] == 0
    assert is_true(get("node", "worker-1"), "Ready")


@pytest.mark.full
@pytest.mark.parametrize(
    "option", ["job_cache: false", "ext_job_cache: local_cache"], ids=["none", "external"]
)
@changes(expanded)
def test_master_without_job_cache_deploys(option: str) -> None:
    with faults.new_file("bootstrap", faults.CONFIGURATION, f"{option}\n")():
        restart_master("bootstrap", "worker-1")
        code, report, process = runner("expand", "worker-1", "redeploy=True", timeout=400)
    restart_master("bootstrap", "worker-1")
    assert code == 0, json.dumps(report, indent=1)[-4000:] + process.stderr[-2000:]
    assert "deploy" in [step["name"] for step in report["nodes"][0]["steps"]]


@pytest.mark.full
@keeps(expanded)
def test_empty_service_account_key_does_not_overwrite_a_good_copy() -> None:
    key = "/etc/kubernetes/pki/sa.key"
    before = on("cp-1", "sha256sum", key).stdout
    with faults.shell("bootstrap", f"mv {key} {key}.kept; touch {key}", f"mv {key}.kept {key}")():
        code, report, _ = runner("expand", "cp-1", "redeploy=True", timeout=600)
    assert on("cp-1", "sha256sum", key).stdout == before
    assert code, report
    assert f"{key} of bootstrap is missing or empty" in report["nodes"][0]["error"]["text"]
    assert runner("expand", "cp-1", timeout=600)[0] == 0


@pytest.mark.full
@changes(expanded)
def test_cluster_works_without_bootstrap_node() -> None:
    """No kubelet, kube-proxy or controller needs the bootstrap node.

    The other Nodes stay Ready, and a new Pod runs and finds a Service by name.
    """
    admin = writer.credentials()
    lab("stop", "bootstrap")
    try:
        admin.until_not_ready("bootstrap", DECLARED, timeout=180)
        admin.run_pod(
            "lookup",
            "for i in $(seq 60); do wget -q -T 3 -O /dev/null http://lives.default.svc.cluster.local:8080/ && exit 0; sleep 1; done; exit 1",
        )
    finally:
        lab("start", "bootstrap")
    deadline = time.monotonic() + 180
    while runner("health")[0]:
        assert time.monotonic() < deadline, runner("health")[1]
        time.sleep(3)
    assert names(get("nodes")) == sorted([*DECLARED, "bootstrap"])
