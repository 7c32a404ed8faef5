"""Workloads that do not come back, and Pods that do not leave. Each suggested command is run."""

import json
import re

import pytest

from tests.lab import drain_workloads as workloads
from tests.lab.clusters import runs_on
from tests.lab.drain_workloads import LABEL, NODE, api_object, budget, create, workload
from tests.lab.hosts import PILLAR, get, is_true, kubectl, on, run_successfully, runner, until
from tests.lab.imitation import METALK8S_134, installed, list_dns_nodes
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.test_metalk8s import applied
from tests.lab.test_node_changes import ADDRESSES, write_declaration

pytestmark = [pytest.mark.slow, runs_on(METALK8S_134)]

ANYWHERE = {"nodeSelector": {}, "tolerations": [{"key": f"node-role.kubernetes.io/{role}", "operator": "Exists"} for role in ("bootstrap", "infra", "master", "etcd")]}  # fmt: skip
DNS = ("--namespace=kube-system", "--selector=k8s-app=kube-dns")
# Most of these Pods can only run on the worker.
GIVE_UP = "accept_loss=default,ending"
NO_DELETIONS = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: no-deletions}
webhooks:
  - name: no-deletions.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: default, name: no-backend}}
    objectSelector: {matchLabels: {drain-test: guarded}}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}]
"""
# Logs whether each endpoint of CoreDNS is ready, once per change.
WATCH_DNS = (
    "kubectl get endpointslices --namespace=kube-system"
    " --selector=kubernetes.io/service-name=kube-dns --watch"
    """ --output=jsonpath='{.endpoints[*].conditions.ready}{"\\n"}' > /root/dns.log"""
)


@snapshot(installed)
def worker_added(cluster):
    run_successfully("expand", NODE)


@snapshot(worker_added)
def worker_removed(cluster):
    run_successfully("remove_node", NODE)


@snapshot(worker_removed)
def worker_added_again(cluster):
    run_successfully("expand", NODE)


@snapshot(worker_added_again)
def infra_removed(cluster):
    run_successfully("expand", "infra-1")
    run_successfully("remove_node", "infra-1")


def start(*objects, namespace="default"):
    """Create workloads, and wait until each has a Pod on the worker. Only new ones may go elsewhere."""
    kubectl("cordon", "bootstrap")
    for obj in objects:
        obj["metadata"]["namespace"] = namespace
    create(*objects)
    count = sum(obj["kind"] in ("Deployment", "StatefulSet", "Job") for obj in objects)

    def have_started():
        pods = get("pods", f"--namespace={namespace}", f"--selector={LABEL}")["items"]
        return sum(pod["status"]["phase"] == "Running" for pod in pods) >= count

    until("the Pods to start", have_started)
    kubectl("uncordon", "bootstrap")


def with_container(obj, **settings):
    obj["spec"]["template"]["spec"]["containers"][0].update(settings)
    return obj


def start_unit(name, script):
    """Run a script on the bootstrap node, in the background."""
    environment = "--setenv=KUBECONFIG=/etc/kubernetes/admin.conf"
    on("bootstrap", "systemd-run", "--collect", f"--unit={name}", environment, "sh", "-c", script)


def follow(commands):
    for command in commands:
        on("bootstrap" if command.startswith("kubectl") else NODE, "sh", "-c", command, timeout=30)


def list_messages(result, code):
    details = result.get("warning_details") or result.get("note_details", ())
    return [each for each in details if each["code"] == code]


@keeps(worker_added)
def test_advice_releases_each_blocked_pod():
    hook = {"preStop": {"exec": {"command": ["sleep", "3600"]}}}
    hooked = with_container(workload("hooked", terminationGracePeriodSeconds=3600), lifecycle=hook)
    # Without a probe, each restart makes it Ready for a moment, in which its budget releases it.
    probe = {"exec": {"command": ["false"]}}
    crashing = with_container(workload("crashing", command=["false"]), readinessProbe=probe)
    objects = [
        *(crashing, budget("crashing", "crashing", 0)),
        *(hooked, workload("slow", terminationGracePeriodSeconds=3600)),
        workload("held", finalizers=["example.com/hold"]),
    ]
    try:
        start(*objects)
        _, plan, _ = runner("remove_node", NODE, GIVE_UP, "dry_run=True")
        code, report, _ = runner("remove_node", NODE, GIVE_UP, "drain_timeout_s=12")
        blocked = {name_workload(each): each for each in report["blocked_pods"]}
        assert code == 7
        assert len(plan["blocked_pods"]) == len(blocked) == 4
        assert "preStop" in blocked["hooked"]["detail"]
        assert "code 1" in blocked["crashing"]["detail"]

        follow(command for each in blocked.values() for command in each["commands"])

        until("the drain to be free", lambda: not list_blocked_pods(), timeout=30)
        assert on(NODE, "pgrep", "--full", "^sleep 3600", check=False).stdout == ""
    finally:
        workloads.delete_all()
        run_successfully("expand", NODE)


@keeps(worker_added)
def test_advice_shows_what_rejects_an_eviction():
    objects = [
        *(workload("strict"), budget("strict", "strict", 1)),
        *(workload("spread"), budget("spread", "spread", 1)),
        *(workload("down"), workloads.webhook("down", "https://10.200.0.10:1/")),
    ]
    shown = {
        "strict": "strict",
        "spread": "Unschedulable",
        "down": "down",
        "guarded": "no-deletions",
    }
    try:
        start(*objects)
        kubectl("create", "namespace", "ending")
        start(workload("guarded"), namespace="ending")
        kubectl("cordon", NODE)
        kubectl("scale", "deployment/spread", "--replicas=2")
        with applied(NO_DELETIONS):
            kubectl("delete", "namespace", "ending", "--wait=false")
            until(
                "the namespace's error", lambda: "no-deletions" in json.dumps(get("ns", "ending"))
            )

            outputs = {
                name_workload(each): on("bootstrap", "sh", "-c", *each["commands"]).stdout
                for each in list_blocked_pods()
            }

        assert outputs.keys() == shown.keys()
        assert all(shown[name] in output for name, output in outputs.items()), outputs
    finally:
        workloads.delete_all()
        kubectl("delete", "pods", "--all", "--namespace=ending")
        kubectl("uncordon", NODE)


def name_workload(blocked):
    return blocked["pod"].split("/")[1].split("-")[0]


def list_blocked_pods():
    return runner("remove_node", NODE, GIVE_UP, "dry_run=True")[1]["blocked_pods"]


@keeps(worker_added)
def test_removed_label_needs_consent_for_the_pod_that_selects_it():
    declaration = on("bootstrap", "cat", PILLAR).stdout
    try:
        entry = {"profile": "worker", "address": ADDRESSES[NODE], "labels": {"disk": "ssd"}}
        write_declaration({NODE: entry})
        run_successfully("register", NODE)
        start(workload("picky", nodeSelector={"disk": "ssd"}))
    finally:
        on("bootstrap", "tee", PILLAR, stdin=declaration)

    try:
        code, plan, _ = runner("plan", NODE)
        rows = plan["refusal"]["problem_details"]
        assert (code, [row["code"] for row in rows]) == (5, ["workload-will-not-return"])
        assert runner("register", NODE)[0] == 5

        report = run_successfully("expand", NODE, "accept_loss=default/picky")

        assert [loss["name"] for loss in report["accepted_losses"]] == ["default/picky"]
        assert [pod["status"]["phase"] for pod in workloads.list_pods()] == ["Pending"]
        node = get("node", NODE)
        assert "disk" not in node["metadata"]["labels"]
        assert not node["spec"].get("unschedulable")
    finally:
        workloads.delete_all()
        run_successfully("expand", NODE)


def wait_until_ready(namespace="default"):
    selection = (f"--namespace={namespace}", f"--selector={LABEL}")
    kubectl("wait", "pods", *selection, "--for=condition=Ready", "--timeout=60s")


def read_pod_uids():
    pods = get("pods", "--all-namespaces", f"--selector={LABEL}")["items"]
    return {pod["metadata"]["uid"] for pod in pods if "deletionTimestamp" not in pod["metadata"]}


def occupy_bootstrap(**container):
    """Run a workload there, and one on the worker that needs the same and takes precedence."""
    kubectl("create", "priorityclass", "urgent", "--value=1000")
    start(with_container(workload("urgent", priorityClassName="urgent", **ANYWHERE), **container))
    on_bootstrap = {**ANYWHERE, "nodeSelector": {"kubernetes.io/hostname": "bootstrap"}}
    create(with_container(workload("victim", **on_bootstrap), **container))
    kubectl("rollout", "status", "deployment/victim", "--timeout=60s")


def delete_workloads():
    workloads.delete_all()
    kubectl("delete", "priorityclass", "urgent", "--ignore-not-found")


@keeps(worker_added)
def test_foreseeable_losses_are_refused_before_any_change():
    for namespace in ("late", "full"):
        kubectl("create", "namespace", namespace)
    try:
        late = [workload("late", **ANYWHERE), workload("db", "StatefulSet", **ANYWHERE)]
        start(*late, namespace="late")
        kubectl("--namespace=late", "create", "quota", "late", "--hard=requests.memory=1Gi")
        memory = {"requests": {"memory": "16Mi"}}
        start(with_container(workload("full", **ANYWHERE), resources=memory), namespace="full")
        kubectl("--namespace=full", "create", "quota", "full", "--hard=requests.memory=16Mi")
        volume = {"name": "data", "hostPath": {"path": "/var/tmp"}}
        files = workload("files", volumes=[volume], **ANYWHERE)
        with_container(files, volumeMounts=[{"name": "data", "mountPath": "/data"}])
        start(workload("healthy", **ANYWHERE), workload("pinned"), files)
        allocatable = get("node", "bootstrap")["status"]["allocatable"]["memory"]
        most = f"{int(allocatable.removesuffix('Ki')) * 6 // 10}Ki"
        occupy_bootstrap(resources={"requests": {"memory": most}})
        for namespace in ("default", "late", "full"):
            wait_until_ready(namespace)
        before = read_pod_uids()

        code, result, _ = runner("remove_node", NODE)

        assert code == 5, result
        [command] = result["error"]["commands"]
        assert sorted(command.partition("accept_loss=")[2].split(",")) == [
            *("default/files:data", "default/pinned", "default/victim", "late/db", "late/late")
        ]
        assert read_pod_uids() == before
        assert not get("node", NODE)["spec"].get("unschedulable")
    finally:
        kubectl("delete", "namespaces", "late", "full")
        delete_workloads()


@changes(worker_added, into=worker_removed)
def test_host_stays_intact_until_its_workloads_work_elsewhere_or_are_given_up():
    image = "docker.io/library/only-here:1"
    on(NODE, "ctr", "--namespace=k8s.io", "images", "tag", workloads.IMAGE, image)
    job = {"backoffLimit": 0, "template": workloads.pod_template("job", restartPolicy="Never")}
    start(
        workload("healthy", **ANYWHERE),
        with_container(workload("local", **ANYWHERE), image=image),
        api_object("batch/v1", "Job", "job", job),
    )
    # The plan ignores host ports, so it does not foresee this preemption.
    occupy_bootstrap(ports=[{"containerPort": 18080, "hostPort": 18080}])
    wait_until_ready()
    command = ("remove_node", NODE, "drain_timeout_s=20")

    code, report, _ = runner(*command)

    assert (code, [each["cause"] for each in report["blocked_pods"]]) == (7, ["job-running"])
    assert not get("job", "job")["status"].get("failed")
    kubectl("delete", "job", "job")

    code, report, _ = runner(*command)

    error = report["nodes"][0]["error"]
    assert (code, error["code"]) == (7, "workload-not-recovered"), report
    reasons = {each["name"]: each["reason"] for each in report["unrecovered_workloads"]}
    assert reasons.keys() == {"local", "victim"}
    assert "only-here" in reasons["local"]
    assert image in on(NODE, "ctr", "--namespace=k8s.io", "images", "list", "--quiet").stdout
    assert is_true(get("node", NODE), "Ready")

    [accept] = [each for each in error["commands"] if "accept_loss" in each]
    on("bootstrap", "sh", "-c", accept, timeout=300)

    losses = run_successfully("report")["accepted_losses"]
    assert sorted(loss["name"] for loss in losses) == ["default/local", "default/victim"]
    delete_workloads()


@pytest.mark.full
@changes(worker_removed, into=worker_added_again)
def test_new_node_is_told_what_keeps_the_pods_of_the_old_one():
    for name, finalizers in (("held", ["example.com/hold"]), ("guarded", [])):
        template = workloads.pod_template(name, finalizers=finalizers, nodeName=NODE)
        pod = api_object("v1", "Pod", name, template["spec"])
        pod["metadata"]["finalizers"] = finalizers
        create(pod)
        running = '--patch={"status":{"phase":"Running"}}'
        kubectl("patch", "pod", name, "--subresource=status", "--type=merge", running)

    with applied(NO_DELETIONS):
        until("the webhook", lambda: len(list_old_pods()) == 2, timeout=30)
        guarded, held = list_old_pods()
        assert "no-deletions.example.com" in guarded["message"]
        assert "example.com/hold" in held["message"]
        script = f"metalk8s-expand expand {NODE} && echo succeeded; echo ended"
        start_unit("expand", f"({script}) >/root/expand.log 2>&1")
        until("the preparation", lambda: re.search("host prepared|ended", read_progress()), 600)
        print(read_progress())
        until("the wait's first line", lambda: "register: waiting" in read_progress(), timeout=120)
        assert "no-deletions.example.com" in read_progress()
        follow([*guarded["commands"], *held["commands"]])

    until("the node to join", lambda: read_progress().endswith("ended\n"), timeout=600)
    assert read_progress().endswith("succeeded\nended\n")


def read_progress():
    return on("bootstrap", "cat", "/root/expand.log", check=False).stdout


def list_old_pods():
    return list_messages(run_successfully("plan", NODE), "old-pods-remain")


@pytest.mark.full
@changes(worker_added_again, into=infra_removed)
def test_dns_stays_up_while_the_node_of_both_replicas_is_drained():
    run_successfully("expand", "infra-1")
    assert list_dns_nodes() == ["bootstrap", "infra-1"]

    move_dns_to("infra-1")
    start_unit("watch-dns", WATCH_DNS)
    report = run_successfully("remove_node", "infra-1")
    on("bootstrap", "systemctl", "stop", "watch-dns")

    lines = on("bootstrap", "cat", "/root/dns.log").stdout.splitlines()
    print(f"the removal took {report['elapsed']} s; the ready endpoints were {lines}")
    assert len(lines) > 2
    assert all("true" in line for line in lines)
    assert (report["unrecovered_workloads"], list_dns_nodes()) == ([], ["bootstrap"] * 2)


def move_dns_to(node):
    kubectl("cordon", "bootstrap")
    kubectl("delete", "pods", *DNS)
    until("CoreDNS to move", lambda: list_dns_nodes() == [node, node], timeout=60)
    kubectl("uncordon", "bootstrap")
