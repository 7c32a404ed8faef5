"""Workloads that make a drain difficult, for one node of the lab."""

import base64
import json
from contextlib import contextmanager

from tests import manifests
from tests.lab.hosts import get, kubectl, on, until
from tests.lab.writer import IMAGE

NODE = "worker-1"
LABEL = "drain-test"
KINDS = "deployments,daemonsets,jobs,poddisruptionbudgets,validatingwebhookconfigurations"
STATIC_POD = "/etc/kubernetes/manifests/mirror.json"
WEBHOOK_URL = "https://10.200.0.10:8443"
# Denies every request to /deny, and never responds to any other.
WEBHOOK_SERVER = """
import http.server, json, ssl, time

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if not self.path.startswith("/deny"):
            return time.sleep(60)
        uid = review.pop("request")["uid"]
        review["response"] = {"uid": uid, "allowed": False, "status": {"message": "not today"}}
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(review).encode())

context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/etc/kubernetes/pki/apiserver.crt", "/etc/kubernetes/pki/apiserver.key")
server = http.server.ThreadingHTTPServer(("10.200.0.10", 8443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


def pod_template(name, command=("sleep", "3600"), finalizers=(), **spec):
    """Return a Pod for the node. As PID 1, sleep ignores SIGTERM and uses its whole grace period."""
    container = {"name": "main", "image": IMAGE, "command": list(command)}
    defaults = {
        "nodeSelector": {"kubernetes.io/hostname": NODE},
        "terminationGracePeriodSeconds": 1,
    }
    return {
        "metadata": {"labels": {LABEL: name}, "finalizers": list(finalizers)},
        "spec": {"containers": [container], **defaults, **spec},
    }


def api_object(api_version, kind, name, spec):
    metadata = {"name": name, "labels": {LABEL: name}}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}


def workload(name, kind="Deployment", **settings):
    spec = {"selector": {"matchLabels": {LABEL: name}}, "template": pod_template(name, **settings)}
    return api_object("apps/v1", kind, name, spec)


def budget(name, app, min_available):
    spec = {"minAvailable": min_available, "selector": {"matchLabels": {LABEL: app}}}
    return api_object("policy/v1", "PodDisruptionBudget", name, spec)


def webhook(name, url, **settings):
    authority = on("bootstrap", "cat", "/etc/kubernetes/pki/ca.crt").stdout
    ca_bundle = base64.b64encode(authority.encode()).decode()
    configuration = manifests.eviction_webhook(name, url, f"{name}-", ca_bundle, **settings)
    configuration["metadata"]["labels"] = {LABEL: name}
    return configuration


def drainable():
    """Return workloads with which kubectl drain finishes."""
    job = {"template": pod_template("completed", ["true"], restartPolicy="Never")}
    return [
        workload("plain"),
        workload("graceful", terminationGracePeriodSeconds=8),
        workload("tolerant", tolerations=[{"operator": "Exists"}]),
        workload("scratch", volumes=[{"name": "scratch", "emptyDir": {}}]),
        workload("agent", "DaemonSet"),
        workload("generous"),
        budget("generous", "generous", 0),
        workload("hanging"),
        webhook("hanging", f"{WEBHOOK_URL}/hang", failurePolicy="Ignore", timeoutSeconds=12),
        api_object("batch/v1", "Job", "completed", job),
        api_object("v1", "Pod", "bare", pod_template("bare")["spec"]),
    ]


def blocking():
    """Return workloads that block kubectl drain."""
    return [
        workload("strict"),
        budget("strict", "strict", 1),
        workload("overlap"),
        budget("overlap-a", "overlap", 0),
        budget("overlap-b", "overlap", 0),
        workload("held", finalizers=["example.com/hold"]),
        workload("slow", terminationGracePeriodSeconds=3600),
        workload("down"),
        webhook("down", "https://10.200.0.10:1/"),
        workload("denied"),
        webhook("denied", f"{WEBHOOK_URL}/deny"),
    ]


def create(*objects):
    object_list = {"apiVersion": "v1", "kind": "List", "items": objects}
    kubectl("create", "--filename=-", stdin=json.dumps(object_list))


def list_pods():
    return get("pods", f"--selector={LABEL}")["items"]


def delete_all():
    """Delete all workloads. A static Pod of the same label would come back at once."""
    on(NODE, "rm", "-f", STATIC_POD)
    kubectl("delete", KINDS, f"--selector={LABEL}", "--cascade=orphan")
    kubectl("delete", "replicasets", f"--selector={LABEL}", "--cascade=orphan")
    for pod in list_pods():
        if pod["metadata"].get("finalizers"):
            patch = json.dumps({"metadata": {"finalizers": None}})
            command = ("kubectl", "patch", "pod", pod["metadata"]["name"], "--type=merge")
            on("bootstrap", *command, f"--patch={patch}", check=False)
    kubectl("delete", "pods", f"--selector={LABEL}", "--grace-period=0", "--force")


@contextmanager
def running(objects):
    """Run these workloads and a static Pod. Yield a function that names those still on the node."""
    kubectl("uncordon", NODE)
    mirror = api_object("v1", "Pod", "mirror", pod_template("mirror", nodeSelector=None)["spec"])
    on(NODE, "tee", STATIC_POD, stdin=json.dumps(mirror))
    create(*objects)
    kinds_with_pods = ("Deployment", "DaemonSet", "Job", "Pod")
    expected = {obj["metadata"]["name"] for obj in objects if obj["kind"] in kinds_with_pods}

    def is_settled(pod):
        name = pod["metadata"]["labels"][LABEL]
        return pod["status"]["phase"] == ("Succeeded" if name == "completed" else "Running")

    def started():
        pods = filter(is_settled, list_pods())
        return {pod["metadata"]["uid"]: pod["metadata"]["labels"][LABEL] for pod in pods}

    def budgets_are_current():
        budgets = get("poddisruptionbudgets", f"--selector={LABEL}")["items"]
        # The controller updates only one of the budgets that overlap, and the eviction reads none.
        single = [obj for obj in budgets if not obj["metadata"]["name"].startswith("overlap")]
        return all(obj["status"]["currentHealthy"] for obj in single)

    def remaining():
        return {original[uid] for pod in list_pods() if (uid := pod["metadata"]["uid"]) in original}

    try:
        until("the Pods to start", lambda: set(started().values()) == {*expected, "mirror"})
        until("the budgets to count their Pods", budgets_are_current)
        original = started()
        yield remaining
    finally:
        delete_all()
