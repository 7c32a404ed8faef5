"""Build node declarations, and requests that create Node objects of a realistic size."""

from __future__ import annotations

import ipaddress
import json
from typing import Any

from bench.bare import Request
from metalk8s_expand.clients.kubernetes.api import MERGE_PATCH
from metalk8s_expand.clients.kubernetes.timestamps import format_micro_time
from metalk8s_expand.nodes import manifest
from metalk8s_expand.nodes.health import AGENT_LABEL, METALK8S_AGENTS, list_static_pod_components
from metalk8s_expand.nodes.heartbeats import LEASES_PATH
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.registration import ownership_record

NODES = "/api/v1/nodes"
PROFILES = ("control-plane", "infra", "worker", "worker-infra")
IMAGES = 25
VERSION = "132.0.1"
# Loopback addresses cannot be declared, so the nodes use the unrouted range that is reserved for
# benchmarks. Connections go to a loopback address instead, which is both the node's SSH host and
# the first address that its Node reports. No other test uses 127.251.0.0/16.
FIRST_DECLARED_ADDRESS = ipaddress.ip_address("198.18.0.1")
FIRST_LOOPBACK_ADDRESS = ipaddress.ip_address("127.251.0.1")
CLOSED_PORT = 1
PODS = "/api/v1/namespaces/kube-system/pods"
RECORDS = f"/api/v1/namespaces/{ownership_record.NAMESPACE}/configmaps"
SHARED_RECORD = "/api/v1/namespaces/{}/configmaps/{}".format(*ownership_record.LEGACY_CONFIG_MAP)
# The first day of 2025.
FIRST_RENEWAL = 1_735_689_600


def build_pillar(count: int, profiles: tuple[str, ...] = PROFILES, **node: Any) -> dict[str, Any]:
    """Return the declaration of ``count`` nodes; the profiles alternate.

    ``node`` holds additional fields of each node.
    """
    nodes = {
        f"node-{number:05}": {
            "profile": profiles[number % len(profiles)],
            "address": str(FIRST_DECLARED_ADDRESS + number),
            "ssh": {"host": str(FIRST_LOOPBACK_ADDRESS + number), "port": CLOSED_PORT},
            **node,
        }
        for number in range(count)
    }
    return {"defaults": {"version": VERSION}, "nodes": nodes}


def build_lookups(node: NodeSpec) -> list[Request]:
    """Return the requests that read the legacy ownership record, the node's own, and its Node."""
    paths = (SHARED_RECORD, f"{RECORDS}/{node.name}", f"{NODES}/{node.name}")
    return [Request("GET", path) for path in paths]


def build_registration_requests(node: NodeSpec) -> list[Request]:
    """Return all requests that registering a new node makes.

    Custom labels are recorded before and after the Node is created.
    """
    shared, record, _ = build_lookups(node)
    creation = Request("POST", NODES, json.dumps(manifest.build_registration(node)).encode())
    if not node.labels:
        return [*build_lookups(node), shared, creation, shared]
    line = ownership_record.serialize(manifest.OwnedFields(frozenset(node.labels)))
    data = {ownership_record.KEY: line}
    body = json.dumps({"metadata": {"name": node.name}, "data": data}).encode()
    before = Request("POST", RECORDS, body)
    after = Request("PUT", f"{RECORDS}/{node.name}", body)
    return [*build_lookups(node), shared, record, before, creation, shared, record, after]


def build_node_creation(node: NodeSpec) -> Request:
    """Return the request that creates the Node as it looks after joining the cluster."""
    body = manifest.build_manifest(node)
    body["metadata"]["labels"] |= {
        "beta.kubernetes.io/arch": "amd64",
        "beta.kubernetes.io/os": "linux",
        "kubernetes.io/arch": "amd64",
        "kubernetes.io/hostname": node.name,
        "kubernetes.io/os": "linux",
    }
    body["metadata"]["annotations"] |= {
        "node.alpha.kubernetes.io/ttl": "0",
        "volumes.kubernetes.io/controller-managed-attach-detach": "true",
    }
    return Request("POST", NODES, json.dumps(body).encode())


def build_status_report(node: NodeSpec) -> Request:
    """Return the request with which the node's kubelet first reports its status."""
    path = f"{NODES}/{node.name}/status?fieldManager=kubelet"
    return Request(
        "PATCH",
        path,
        json.dumps({"status": _build_status(node)}).encode(),
        MERGE_PATCH,
    )


def build_lease_creation(node: NodeSpec) -> Request:
    """Return the request with which the node's kubelet first renews its Lease."""
    body = {
        "metadata": {"name": node.name},
        "spec": {
            "holderIdentity": node.name,
            "leaseDurationSeconds": 40,
            "renewTime": format_micro_time(FIRST_RENEWAL),
        },
    }
    return Request("POST", LEASES_PATH, json.dumps(body).encode())


def build_lease_renewal(name: str, seconds: int) -> Request:
    """Return the request that renews the Lease of a node this long after its first renewal."""
    body = {"spec": {"renewTime": format_micro_time(FIRST_RENEWAL + seconds)}}
    return Request("PATCH", f"{LEASES_PATH}/{name}", json.dumps(body).encode(), MERGE_PATCH)


def list_components(node: NodeSpec) -> tuple[str, ...]:
    """Return MetalK8s's agents, which each node has, and the static Pods of the node's roles."""
    return (*METALK8S_AGENTS, *list_static_pod_components(node))


def build_pod_creations(node: NodeSpec) -> list[Request]:
    """Return the requests that create the Pods of the node's components."""
    return [
        _build_pod_request(f"{component}-{node.name}", component, node)
        for component in list_components(node)
    ]


def build_pod_status_reports(node: NodeSpec) -> list[Request]:
    """Return the requests with which the node's kubelet reports these Pods as Ready."""
    ready = {"type": "Ready", "status": "True", "lastTransitionTime": "2025-01-01T00:00:00Z"}
    status = {"status": {"phase": "Running", "conditions": [ready]}}
    paths = [f"{PODS}/{component}-{node.name}/status" for component in list_components(node)]
    return [Request("PATCH", path, json.dumps(status).encode(), MERGE_PATCH) for path in paths]


def _build_pod_request(name: str, component: str, node: NodeSpec) -> Request:
    """Return the request that creates a mirror Pod, which needs no service account."""
    variables = [{"name": f"SETTING_{number}", "value": "value"} for number in range(30)]
    container = {
        "name": component,
        "image": f"metalk8s-registry-from-config.invalid/metalk8s-132.0.1/{component}:v1",
        "env": variables,
        "resources": {"requests": {"cpu": "250m", "memory": "64Mi"}},
    }
    metadata = {
        "name": name,
        "labels": {AGENT_LABEL: component},
        "annotations": {"kubernetes.io/config.mirror": "0"},
    }
    body = {
        "metadata": metadata,
        "spec": {"nodeName": node.name, "hostNetwork": True, "containers": [container]},
    }
    return Request("POST", PODS, json.dumps(body).encode())


def _build_status(node: NodeSpec) -> dict[str, Any]:
    resources = {
        "cpu": "32",
        "ephemeral-storage": "1919758376Ki",
        "hugepages-1Gi": "0",
        "memory": "131693004Ki",
        "pods": "250",
    }
    addresses = dict.fromkeys((node.ssh.host, node.address))
    return {
        "addresses": [
            *({"type": "InternalIP", "address": address} for address in addresses),
            {"type": "Hostname", "address": node.name},
        ],
        "allocatable": resources,
        "capacity": resources,
        "conditions": [
            _build_condition(
                "MemoryPressure",
                "False",
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available",
            ),
            _build_condition(
                "DiskPressure", "False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"
            ),
            _build_condition(
                "PIDPressure",
                "False",
                "KubeletHasSufficientPID",
                "kubelet has sufficient PID available",
            ),
            _build_condition("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
        ],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
        "images": [_build_image(number) for number in range(IMAGES)],
        "nodeInfo": {
            "architecture": "amd64",
            "bootID": "f7bcb7e6-9f2a-4d5e-8a5e-0e2f6d3c1b7a",
            "containerRuntimeVersion": "containerd://2.1.4",
            "kernelVersion": "5.14.0-570.el9.x86_64",
            "kubeProxyVersion": "",
            "kubeletVersion": "v1.34.4",
            "machineID": "6b1f0c9d2e8a4f7bb3a5d1c4e9f80a72",
            "operatingSystem": "linux",
            "osImage": "Rocky Linux 9.6 (Blue Onyx)",
            "systemUUID": "4c4c4544-0042-3510-8052-b4c04f564433",
        },
        "runtimeHandlers": [
            {"name": "runc", "features": {"recursiveReadOnlyMounts": True, "userNamespaces": True}}
        ],
    }


def _build_condition(kind: str, status: str, reason: str, message: str) -> dict[str, str]:
    times = {
        "lastHeartbeatTime": "2025-01-01T00:00:00Z",
        "lastTransitionTime": "2025-01-01T00:00:00Z",
    }
    return {"type": kind, "status": status, "reason": reason, "message": message, **times}


def _build_image(number: int) -> dict[str, Any]:
    name = f"metalk8s-registry-from-config.invalid/metalk8s-132.0.1/component-{number:02}"
    return {
        "names": [f"{name}@sha256:{number:064x}", f"{name}:v1.34.{number}"],
        "sizeBytes": 81_234_567 + number,
    }
