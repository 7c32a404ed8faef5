"""Create and observe the Pod test's Pods: a pair that connect to each other through Services.

The namespace is always the same, because RBAC can grant access to Pods in a known namespace, but
not in namespaces that are created later. Each check is a container that exits once it has passed,
so reading the result needs neither logs nor exec.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from contextlib import suppress
from enum import IntEnum

from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.sanitize import sanitize

NAMESPACE = drain_rules.POD_TEST_NAMESPACE
# The RBAC manifest defines the same namespace. A master with admin credentials creates it itself.
NAMESPACE_MANIFEST = {
    "metadata": {"name": NAMESPACE, "labels": {"pod-security.kubernetes.io/enforce": "baseline"}}
}
ACCOUNT_PATH = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default"
PODS_PATH = f"/api/v1/namespaces/{NAMESPACE}/pods"
SERVICES_PATH = f"/api/v1/namespaces/{NAMESPACE}/services"
EVENTS_PATH = f"/api/v1/namespaces/{NAMESPACE}/events"
# Its value is the same for all objects of one command.
OWNER_LABEL = "owner"
PORT = 8080
# Longer event messages are cut at the start, because the kubelet puts the cause last.
MAX_EVENT_LENGTH = 400
# Use whichever server the image has: nginx on MetalK8s, httpd in busybox, socat in metalk8s-utils.
# nginx's default paths are only writable by root.
SERVER_SCRIPT = f"""\
set -e
mkdir /tmp/www
cd /tmp/www
echo metalk8s-expand-probe > index.html
if command -v nginx; then
  paths=$(printf '%s_temp_path /tmp/nginx; ' client_body proxy fastcgi uwsgi scgi)
  server='server {{ listen {PORT}; root /tmp/www; }}'
  echo "error_log stderr; events {{}} http {{ access_log off; $paths $server }}" > nginx.conf
  exec nginx -c /tmp/www/nginx.conf -g 'daemon off; pid /tmp/nginx.pid;'
elif command -v httpd; then
  exec httpd -f -p {PORT} -h /tmp/www
else
  printf 'HTTP/1.0 200 OK\\r\\n\\r\\n' | cat - index.html > response
  exec socat TCP-LISTEN:{PORT},fork,reuseaddr SYSTEM:'read request; cat response'
fi
"""
# A check must succeed this many times in a row. One success proves little: with one of two DNS
# servers unreachable, every other lookup works.
REQUIRED_SUCCESSES = 20
# Any HTTP response counts, because the kubelet responds to plain HTTP with an error. An attempt
# that precedes the Service's endpoint hangs for a second, so several loops take turns until the
# first response. Their number is fixed, because the container has little memory.
CHECK_SCRIPT = f"""\
command -v wget || exit 127
responds() {{
  case $(wget -S -t 1 -T 3 -O /dev/null "http://$1/" 2>&1) in
    *HTTP/1.*) return 0 ;;
    *) return 1 ;;
  esac
}}
marker=$0.responded
for delay in 0 0.2 0.4 0.6 0.8 1; do
  (
    sleep $delay
    until [ -e "$marker" ] || responds "$1"; do sleep 0.2 || sleep 1; done
    : > "$marker"
  ) &
done
until [ -e "$marker" ]; do sleep 0.1 || sleep 1; done
successes=0
while [ $successes -lt {REQUIRED_SUCCESSES} ]; do
  if responds "$1"; then
    successes=$((successes + 1))
  else
    successes=0
    sleep 0.2 || sleep 1
  fi
done
"""
# How long the peer's Pod may have existed when the node's Pod is created.
MAX_PEER_AGE_S = 300
# The kubelet stops the Pods of a killed run after this time. A test takes less than 600 seconds.
POD_LIFETIME_S = MAX_PEER_AGE_S + 600
# The resolver's own retries would hide lost queries.
DNS_OPTIONS = [{"name": "attempts", "value": "1"}, {"name": "timeout", "value": "2"}]
# These meet the Pod Security Standard "restricted". The user is "nobody".
POD_SECURITY = {
    "runAsNonRoot": True,
    "runAsUser": 65534,
    "runAsGroup": 65534,
    "seccompProfile": {"type": "RuntimeDefault"},
}
CONTAINER_SECURITY = {
    # Some policies look only at the containers.
    **POD_SECURITY,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "readOnlyRootFilesystem": True,
}
# Quotas and admission policies commonly require all four.
RESOURCES = {
    "requests": {"cpu": "10m", "memory": "16Mi"},
    "limits": {"cpu": "200m", "memory": "64Mi"},
}
IMAGE_ERRORS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
# Other Normal events, such as SandboxChanged and Pulled, also accompany each failed attempt.
PROGRESS_EVENTS = ("Pulling", "Created", "Started")


class Stage(IntEnum):
    """The first check that a pair of Pods has not passed yet."""

    # The node's Pod runs, but the peer's does not.
    UNKNOWN = 0
    START = 1
    TRAFFIC = 2
    DNS = 3
    PASSED = 4


SYMPTOMS = {
    Stage.TRAFFIC: "Pods on {nodes} do not reliably reach each other through Services",
    Stage.DNS: "a Pod on {node} does not reliably resolve the name of a Service",
    Stage.PASSED: "Pods work on {nodes}",
}


class ObservedPod:
    """One test Pod, as it was last read."""

    def __init__(self, name: str, node: str) -> None:
        self.name = name
        self.node = node
        # By container. Empty until its kubelet has reported.
        self.states: JsonObject = {}
        # Why it cannot run.
        self.obstacle = ""
        self.lacks_room = False

    def refresh(self, kube: Kube) -> None:
        pod = kube.get(f"{PODS_PATH}/{self.name}")
        status = (pod or {}).get("status") or {}
        # Ignore any sidecars that an admission webhook has added.
        self.states = {
            container["name"]: container.get("state") or {}
            for container in status.get("containerStatuses") or ()
            if container["name"] in ("server", "service", "dns", "external")
        }
        self.lacks_room = str(status.get("reason")).startswith("OutOf")
        self.obstacle = sanitize(_find_obstacle(status, self.states)) if pod else "it was deleted"

    @property
    def has_started(self) -> bool:
        waits = any("waiting" in each or _is_start_error(each) for each in self.states.values())
        return bool(self.states) and not waits and not self.obstacle

    def read_start_failure(self, kube: Kube) -> str:
        """Return the kubelet's reason, if any, for not starting it."""
        for state in filter(_is_start_error, self.states.values()):
            return _format_failure(state["terminated"])
        events = []
        # The events only explain a failure, and must not replace it with another.
        with suppress(UnreachableError):
            query = {"fieldSelector": f"involvedObject.name={self.name}"}
            events = kube.list_all(EVENTS_PATH, query)
        events.sort(key=lambda event: event.get("lastTimestamp") or event.get("eventTime") or "")
        for event in reversed(events):
            if event.get("type") == "Warning":
                return _format_failure(event)
            if event.get("reason") in PROGRESS_EVENTS:
                # The kubelet has moved on since any warning, for example to a slow image pull.
                break
        return ""


class PodPair:
    """A Pod on a node and one on its peer, each with a Service."""

    def __init__(self, kube: Kube, owner: str, node: str, peer: str, created_at: float) -> None:
        self._kube = kube
        self._labels = {OWNER_LABEL: owner, "probe": (pair_id := secrets.token_hex(5))}
        self.node, self.peer = node, peer
        self.node_pod = ObservedPod(f"node-{pair_id}", node)
        self.peer_pod = ObservedPod(f"peer-{pair_id}", peer)
        self.pods = (self.node_pod, self.peer_pod)
        # When its latest Pod was created.
        self.created_at = created_at

    def start_on_peer(self, image: str) -> None:
        """Create the peer's Pod. It can pass no check before ``start_on_node``."""
        self._create_pod(self.peer_pod, image, {"service": self._create_service(self.node_pod)})

    def start_on_node(self, image: str, now: float, external_target: str) -> None:
        """Create the node's Pod, which must also reach ``external_target``, if given."""
        self.created_at = now
        checks = {
            "service": self._create_service(self.peer_pod),
            "dns": join_host_port(self.peer_pod.name, PORT),
        }
        if external_target:
            checks["external"] = external_target
        self._create_pod(self.node_pod, image, checks)

    def is_peer_usable(self, now: float) -> bool:
        pod = self.peer_pod
        pod.refresh(self._kube)
        has_exited = any("terminated" in state for state in pod.states.values())
        return now - self.created_at < MAX_PEER_AGE_S and not pod.obstacle and not has_exited

    def delete(self) -> None:
        # A test's result still holds, and ``PodTest.clean_up`` deletes what remains.
        with suppress(UnreachableError, ConflictError):
            delete_objects(self._kube, {"labelSelector": f"probe={self._labels['probe']}"})

    @property
    def stage(self) -> Stage:
        if not self.node_pod.has_started:
            return Stage.START
        if not self.peer_pod.has_started:
            return Stage.UNKNOWN
        running = {
            name
            for pod in self.pods
            for name, state in pod.states.items()
            if name != "server" and "terminated" not in state
        }
        if not running:
            return Stage.PASSED
        return Stage.DNS if running == {"dns"} else Stage.TRAFFIC

    @property
    def has_ended(self) -> bool:
        return self.stage == Stage.PASSED or any(pod.obstacle for pod in self.pods)

    def is_starting(self) -> bool:
        """Return whether a Pod has yet to start, and nothing indicates that it will not."""
        awaited = self._find_awaited_pod()
        if not awaited or awaited.obstacle or not any(pod.states for pod in self.pods):
            return False
        return not awaited.read_start_failure(self._kube)

    def describe(self) -> str:
        if pod := self._find_awaited_pod():
            symptom = f"the test Pod on {pod.node} does not start"
            reason = pod.obstacle or pod.read_start_failure(self._kube)
            return f"{symptom}: {reason}" if reason else symptom
        nodes = " and ".join(dict.fromkeys([self.node, self.peer]))
        return SYMPTOMS[self.stage].format(node=self.node, nodes=nodes)

    def _find_awaited_pod(self) -> ObservedPod | None:
        return next((pod for pod in self.pods if not pod.has_started), None)

    def _build_metadata(self, pod: ObservedPod) -> JsonObject:
        return {"name": pod.name, "labels": {**self._labels, "pod": pod.name}}

    def _create_pod(self, pod: ObservedPod, image: str, checks: Mapping[str, str]) -> None:
        self._kube.create(PODS_PATH, build_pod(self._build_metadata(pod), pod.node, image, checks))

    def _create_service(self, pod: ObservedPod) -> str:
        """Create the Service of a Pod, and return its address and port."""
        spec = {
            "selector": {"pod": pod.name},
            "ports": [{"port": PORT}],
            # A Pod is no longer Ready once one of its checks has exited.
            "publishNotReadyAddresses": True,
        }
        manifest = {"metadata": self._build_metadata(pod), "spec": spec}
        # The response is empty if the namespace was just deleted. The Pods are then missing too.
        created = self._kube.create(SERVICES_PATH, manifest).get("spec") or {}
        return join_host_port(created.get("clusterIP") or pod.name, PORT)


def _format_failure(failure: JsonObject) -> str:
    return f"{failure.get('reason')}: {sanitize(failure.get('message') or '', MAX_EVENT_LENGTH)}"


def _is_start_error(state: JsonObject) -> bool:
    """Return whether the runtime has created a container, but failed to start it."""
    return (state.get("terminated") or {}).get("reason") == "StartError"


def _find_obstacle(status: JsonObject, states: JsonObject) -> str:
    if status.get("phase") == "Failed" and status.get("reason"):
        return f"{status['reason']}: {status.get('message')}"
    for name, state in states.items():
        waiting, ended = state.get("waiting") or {}, state.get("terminated")
        if waiting.get("reason") in IMAGE_ERRORS:
            return f"{waiting['reason']}: {waiting.get('message')}"
        if ended and not _is_start_error(state) and (ended["exitCode"] or name == "server"):
            return f"its container {name} exited with {ended['exitCode']}; check probe_image"
    return ""


def delete_objects(kube: Kube, query: Mapping[str, str] | None = None) -> None:
    """Delete the namespace's Pods and Services, or those that ``query`` selects."""
    for path in (PODS_PATH, SERVICES_PATH):
        kube.request("DELETE", path, query=query)


def build_pod(metadata: JsonObject, node: str, image: str, checks: Mapping[str, str]) -> JsonObject:
    """Return a Pod with a web server. ``checks`` maps further containers to their targets."""
    commands = {"server": ["sh", "-c", SERVER_SCRIPT]}
    for name, target in checks.items():
        commands[name] = ["sh", "-c", CHECK_SCRIPT, name, target]
    containers = [
        {
            "name": name,
            "image": image,
            "imagePullPolicy": "IfNotPresent",
            "command": command,
            "workingDir": "/tmp",
            "resources": RESOURCES,
            "securityContext": CONTAINER_SECURITY,
            "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
        }
        for name, command in commands.items()
    ]
    spec = {
        # Bypass the scheduler, so that the node can stay cordoned during the test.
        "nodeName": node,
        "tolerations": [{"operator": "Exists"}],
        "restartPolicy": "Never",
        "activeDeadlineSeconds": POD_LIFETIME_S,
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "dnsConfig": {"options": DNS_OPTIONS},
        "securityContext": POD_SECURITY,
        "volumes": [{"name": "tmp", "emptyDir": {"sizeLimit": "16Mi"}}],
        "containers": containers,
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
