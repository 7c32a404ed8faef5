"""Run a Pod on a worker and reach it by name through a Service from a second node.

This tests scheduling, CNI, kube-proxy and DNS together.

The namespace is always the same: rights on Pods can be granted for a known namespace, but not for
future ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.errors import DeployError, ExpandError, StoppedError
from metalk8s_expand.nodes import health
from metalk8s_expand.nodes.spec import NodeSpec

NAMESPACE = "metalk8s-expand-probe"
# Same as in the manifest of the master's rights, for a master with administrator rights.
MANIFEST = {
    "metadata": {"name": NAMESPACE, "labels": {"pod-security.kubernetes.io/enforce": "baseline"}}
}
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
SERVICES = f"/api/v1/namespaces/{NAMESPACE}/services"
EVENTS = f"/api/v1/namespaces/{NAMESPACE}/events"
PORT = 8080
TIMEOUT_S = 120.0
ANSWER = "metalk8s-expand-probe"
# The last characters of an event that an error shows; the kubelet puts the cause last.
SHOWN = 400
# The server runs what its image has: MetalK8s's nginx, busybox, or the toolbox's socat.
SERVER_SCRIPT = f"""\
set -e
mkdir /tmp/www
cd /tmp/www
echo {ANSWER} > index.html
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

# Returns the image for the name of a Pod's node and the version of the probed node.
SelectImage = Callable[[str, str], str]


def probe(
    kube: Kube,
    workers: Sequence[NodeSpec],
    run: str,
    image: SelectImage,
    timeout: float,
    clock: Clock,
) -> dict[str, DeployError]:
    """Probe every worker and return the failures by node name.

    The objects are named after this run and are always removed.
    """
    if kube.namespace(NAMESPACE) is None:
        kube.create("/api/v1/namespaces", MANIFEST)
    try:
        clients = _client_nodes(kube, workers)
        # The names are RFC 1035 labels: no dots, a letter first.
        names = [f"{run.lower()}-{number}" for number in range(len(workers))]
        for name, node, client in zip(names, workers, clients, strict=True):
            _create(kube, name, node, client, image)
        deadline, failures = clock.monotonic() + timeout, {}
        for name, node in zip(names, workers, strict=True):
            left = max(1.0, deadline - clock.monotonic())
            if failure := _failure(kube, name, node, left, clock):
                failures[node.name] = failure
        return failures
    finally:
        # Delete all objects, including those that a killed run has left.
        for collection in (PODS, SERVICES):
            kube.request("DELETE", collection)


def _failure(
    kube: Kube, name: str, node: NodeSpec, timeout: float, clock: Clock
) -> DeployError | None:
    """Wait until the client Pod has reached the server Pod on this node; return why it has not."""
    pods = (f"server-{name}", f"client-{name}")

    def problems() -> list[str]:
        found = [kube.get(f"{PODS}/{pod}") or {} for pod in pods]
        server, client = ((pod.get("status") or {}).get("phase") for pod in found)
        if client == "Succeeded":
            return []
        return [f"the server Pod is {server}, the client Pod {client}"]

    what = f"a Pod on {node.name} to be reached through a Service"
    try:
        wait_until(Wait(what, timeout, node=node.name, error=DeployError), problems, clock)
    except StoppedError:
        # It says nothing about the node.
        raise
    except ExpandError as exc:
        events = [event for pod in pods for event in _events(kube, pod)]
        return DeployError(
            "a Pod on this node could not be reached through a Service",
            node=node.name,
            problems=events or [exc.summary],
            hint="fix the cause on the node, then run the same command again",
            log="journalctl --unit kubelet --unit containerd on the node",
        )
    return None


def _events(kube: Kube, pod: str) -> list[str]:
    """Return the newest warning about a Pod, if the API tells it, such as why it has no sandbox.

    A role that was applied for an earlier version of this project lacks the right.
    """
    try:
        events = kube.listed(EVENTS, {"fieldSelector": f"involvedObject.name={pod}"})
    except ExpandError:
        return []
    warnings = []
    for event in events:
        if event.get("type") == "Warning" and event["involvedObject"].get("name") == pod:
            last = event.get("lastTimestamp") or event.get("eventTime") or ""
            message = str(event.get("message") or "")
            shown = message if len(message) <= SHOWN else f"…{message[-SHOWN:]}"
            warnings.append((last, f"{pod}: {event.get('reason')}: {shown}"))
    return [max(warnings)[1]] if warnings else []


def _client_nodes(kube: Kube, workers: Sequence[NodeSpec]) -> list[str]:
    """Return a second Ready node for each worker, so that the request crosses the network.

    A node has room for some Pods only, so each worker gets another one.
    """
    ready = [get_name(item) for item in kube.nodes() if _takes_client(item)]
    clients = []
    for number, node in enumerate(workers):
        others = [name for name in ready if name != node.name]
        if not others:
            raise DeployError(
                "there is no second Ready node that takes the client Pod",
                node=node.name,
                hint="see cordons, taints and conditions: kubectl describe nodes",
            )
        clients.append(others[number % len(others)])
    return clients


def _takes_client(node_obj: NodeObject) -> bool:
    """Return whether the client Pod may run there: it skips the scheduler, and so NoSchedule."""
    spec = node_obj.get("spec") or {}
    return not (
        health.find_ready_problems(node_obj)
        or health.find_admission_problems(node_obj)
        or spec.get("unschedulable")
        or any(taint.get("effect") == "NoExecute" for taint in spec.get("taints") or ())
    )


def _create(kube: Kube, name: str, node: NodeSpec, client: str, image: SelectImage) -> None:
    """Create a server Pod on the probed node, its Service, and a client Pod on a second node."""
    url = f"http://probe-{name}.{NAMESPACE}:{PORT}/"
    ask = f"for i in $(seq 100); do wget -q -T 3 -O - {url} && exit 0; sleep 1; done; exit 1"
    where = {"nodeSelector": {"kubernetes.io/hostname": node.name}}
    server = _pod(f"server-{name}", image(node.name, node.version), SERVER_SCRIPT, where)
    server["metadata"]["labels"] = {"probe": name}
    server["spec"]["tolerations"] = [
        {"key": taint.key, "operator": "Exists", "effect": taint.effect} for taint in node.taints
    ]
    kube.create(PODS, server)
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": f"probe-{name}"},
        "spec": {"selector": {"probe": name}, "ports": [{"port": PORT, "targetPort": PORT}]},
    }
    kube.create(SERVICES, service)
    kube.create(
        PODS, _pod(f"client-{name}", image(client, node.version), ask, {"nodeName": client})
    )


def _pod(name: str, image: str, script: str, where: Mapping[str, Any]) -> dict[str, Any]:
    container = {
        "name": "probe",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", script],
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
    }
    spec = {
        **where,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": False,
        "containers": [container],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
