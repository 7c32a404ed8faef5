"""Run a Pod on a worker, and connect to it from a second node through a Service's DNS name.

This tests scheduling, CNI, kube-proxy and DNS together.

The namespace is always the same, because RBAC can grant access to Pods in a known namespace, but
not in namespaces that are created later.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.errors import DeployError, ExpandError, StoppedError
from metalk8s_expand.nodes import health
from metalk8s_expand.nodes.spec import NodeSpec

log = logging.getLogger(__name__)

NAMESPACE = "metalk8s-expand-probe"
# The RBAC manifest defines the same namespace. A master with admin credentials creates it itself.
NAMESPACE_MANIFEST = {
    "metadata": {"name": NAMESPACE, "labels": {"pod-security.kubernetes.io/enforce": "baseline"}}
}
PODS_PATH = f"/api/v1/namespaces/{NAMESPACE}/pods"
SERVICES_PATH = f"/api/v1/namespaces/{NAMESPACE}/services"
EVENTS_PATH = f"/api/v1/namespaces/{NAMESPACE}/events"
PORT = 8080
TIMEOUT_S = 120.0
RESPONSE_BODY = "metalk8s-expand-probe"
# Longer event messages are cut at the start, because the kubelet puts the cause last.
MAX_EVENT_LENGTH = 400
# Use whichever server the image has: nginx on MetalK8s, httpd in busybox, socat in metalk8s-utils.
SERVER_SCRIPT = f"""\
set -e
mkdir /tmp/www
cd /tmp/www
echo {RESPONSE_BODY} > index.html
if command -v nginx; then
  echo 'user root; events {{}} http {{ server {{ listen {PORT}; root /tmp/www; }} }}' > nginx.conf
  exec nginx -c /tmp/www/nginx.conf -g 'daemon off; pid /tmp/nginx.pid;'
elif command -v httpd; then
  exec httpd -f -p {PORT} -h /tmp/www
else
  printf 'HTTP/1.0 200 OK\\r\\n\\r\\n' | cat - index.html > response
  exec socat TCP-LISTEN:{PORT},fork,reuseaddr SYSTEM:'read request; cat response'
fi
"""

# Takes the name of the Pod's node and the version of the tested worker, and returns an image.
SelectImage = Callable[[str, str], str]

NETWORK_HINT = (
    "check that no firewall drops Pod traffic between the nodes, and that kube-proxy and the"
    " network Pod are running, then run the same command again; to list these Pods, run on the"
    " bootstrap node: kubectl get pods --namespace=kube-system"
    " --field-selector=spec.nodeName={node}"
)


@dataclass(frozen=True)
class _Probe:
    """The smoke test of one worker: a server Pod on it, a Service, and a client Pod elsewhere."""

    # The suffix of the Pod and Service names. Those must be RFC 1035 labels, so it has no dots.
    id: str
    worker: NodeSpec
    # The name of the node that runs the client Pod.
    client_node: str

    @property
    def server_pod(self) -> str:
        return f"server-{self.id}"

    @property
    def client_pod(self) -> str:
        return f"client-{self.id}"

    @property
    def service(self) -> str:
        return f"probe-{self.id}"


def probe_workers(
    kube: Kube,
    workers: Sequence[NodeSpec],
    run_id: str,
    image: SelectImage,
    timeout: float,
    clock: Clock,
) -> dict[str, DeployError]:
    """Test that a Pod on each worker is reachable through a Service; return failures by node name.

    All workers are tested concurrently. The names of the Pods and Services contain ``run_id``. All
    Pods and Services in the test namespace are deleted afterwards, even after an error.
    """
    if kube.namespace(NAMESPACE) is None:
        kube.create("/api/v1/namespaces", NAMESPACE_MANIFEST)
    try:
        probes = _plan_probes(kube, workers, run_id)
        for worker_probe in probes:
            _create_objects(kube, worker_probe, image)
        deadline = clock.monotonic() + timeout
        failures = {}
        for worker_probe in probes:
            remaining_s = max(1.0, deadline - clock.monotonic())
            if error := _wait_for_probe(kube, worker_probe, remaining_s, clock):
                failures[worker_probe.worker.name] = error
        log.debug("the smoke test failed on %d of %d workers", len(failures), len(probes))
        return failures
    finally:
        # Deleting whole collections also removes whatever a killed run has left behind.
        kube.request("DELETE", PODS_PATH)
        kube.request("DELETE", SERVICES_PATH)


def _plan_probes(kube: Kube, workers: Sequence[NodeSpec], run_id: str) -> list[_Probe]:
    """Choose a different Ready node for each worker's client Pod, so traffic crosses the network.

    The clients are spread over the nodes, because a node can only run a limited number of Pods.
    """
    eligible = [get_name(node_obj) for node_obj in kube.nodes() if _can_run_client(node_obj)]
    probes = []
    for index, worker in enumerate(workers):
        candidates = [name for name in eligible if name != worker.name]
        if not candidates:
            raise DeployError(
                "there is no second Ready node that can run the client Pod",
                code="probe-no-client-node",
                node=worker.name,
                hint=(
                    "check the other nodes for cordons, taints and conditions; on the bootstrap"
                    " node: kubectl describe nodes"
                ),
            )
        client_node = candidates[index % len(candidates)]
        probes.append(_Probe(f"{run_id.lower()}-{index}", worker, client_node))
    return probes


def _can_run_client(node_obj: NodeObject) -> bool:
    """Return whether the smoke test's client Pod can run on this Node.

    The Pod sets ``nodeName`` and so bypasses the scheduler, which makes NoSchedule taints harmless.
    """
    spec = node_obj.get("spec") or {}
    return not (
        health.find_ready_problems(node_obj)
        or health.find_scheduling_problems(node_obj)
        or spec.get("unschedulable")
        or any(taint.get("effect") == "NoExecute" for taint in spec.get("taints") or ())
    )


def _create_objects(kube: Kube, worker_probe: _Probe, select_image: SelectImage) -> None:
    """Create the server Pod on the worker, its Service, and the client Pod on the second node."""
    worker = worker_probe.worker
    labels = {"probe": worker_probe.id}
    tolerations = [
        {"key": taint.key, "operator": "Exists", "effect": taint.effect} for taint in worker.taints
    ]
    server = _build_pod(
        {"name": worker_probe.server_pod, "labels": labels},
        select_image(worker.name, worker.version),
        SERVER_SCRIPT,
        {"nodeSelector": {"kubernetes.io/hostname": worker.name}, "tolerations": tolerations},
    )
    kube.create(PODS_PATH, server)

    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": worker_probe.service},
        "spec": {"selector": labels, "ports": [{"port": PORT, "targetPort": PORT}]},
    }
    kube.create(SERVICES_PATH, service)

    url = f"http://{worker_probe.service}.{NAMESPACE}:{PORT}/"
    client = _build_pod(
        {"name": worker_probe.client_pod},
        select_image(worker_probe.client_node, worker.version),
        f"for i in $(seq 100); do wget -q -T 3 -O - {url} && exit 0; sleep 1; done; exit 1",
        {"nodeName": worker_probe.client_node},
    )
    kube.create(PODS_PATH, client)


def _build_pod(
    metadata: Mapping[str, object], image: str, script: str, placement: Mapping[str, object]
) -> dict[str, object]:
    """Return the manifest of a Pod that runs a shell script. ``placement`` is added to its spec."""
    container = {
        "name": "probe",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", script],
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
    }
    spec = {
        **placement,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": False,
        "containers": [container],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _wait_for_probe(
    kube: Kube, worker_probe: _Probe, timeout: float, clock: Clock
) -> DeployError | None:
    """Wait until the client Pod has reached the server Pod. Return an error if it does not."""
    name = worker_probe.worker.name

    def find_problems() -> list[str]:
        server_phase = _read_phase(kube, worker_probe.server_pod)
        client_phase = _read_phase(kube, worker_probe.client_pod)
        if client_phase == "Succeeded":
            return []
        return [f"the server Pod is {server_phase}, the client Pod {client_phase}"]

    description = f"a Pod on {name} to be reached through a Service"
    try:
        wait_until(Wait(description, timeout, node=name, error=DeployError), find_problems, clock)
    except StoppedError:
        # A stop request is not a failure of the node.
        raise
    except ExpandError as error:
        warnings = []
        for pod in (worker_probe.server_pod, worker_probe.client_pod):
            if warning := _read_latest_warning(kube, pod):
                warnings.append(warning)
        return DeployError(
            "a Pod on this node could not be reached through a Service",
            code="probe-failed",
            node=name,
            problems=warnings or [error.summary],
            # Without a warning, nothing kept the Pods from starting.
            hint=None if warnings else NETWORK_HINT.format(node=name),
            log="journalctl --unit kubelet --unit containerd on the node",
        )
    return None


def _read_phase(kube: Kube, pod_name: str) -> str | None:
    pod = kube.get(f"{PODS_PATH}/{pod_name}") or {}
    phase: str | None = (pod.get("status") or {}).get("phase")
    return phase


def _read_latest_warning(kube: Kube, pod: str) -> str | None:
    """Return the Pod's latest Warning event, which may explain why it did not start, or None."""
    try:
        events = kube.list_all(EVENTS_PATH, {"fieldSelector": f"involvedObject.name={pod}"})
    except ExpandError:
        # The RBAC role of an earlier release does not allow listing events.
        return None
    warnings = []
    for event in events:
        if event.get("type") != "Warning" or event["involvedObject"].get("name") != pod:
            continue
        timestamp = event.get("lastTimestamp") or event.get("eventTime") or ""
        message = str(event.get("message") or "")
        if len(message) > MAX_EVENT_LENGTH:
            message = f"…{message[-MAX_EVENT_LENGTH:]}"
        warnings.append((timestamp, f"{pod}: {event.get('reason')}: {message}"))
    if not warnings:
        return None
    _timestamp, latest = max(warnings)
    return latest
