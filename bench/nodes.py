"""Build the pillar data and the API requests for simulated nodes.

The requests create the Nodes, Leases and Pods that real kubelets would, at a realistic size.
"""

from __future__ import annotations

import ipaddress
import json
from typing import Any

from bench.raw_http import Request
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.health import (
    METALK8S_NODE_DAEMONS,
    NODE_DAEMON_LABEL,
    list_static_pods,
)
from metalk8s_expand.cluster.nodes.heartbeats import LEASES_PATH
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.api import MERGE_PATCH
from metalk8s_expand.platform.kubernetes.objects import format_micro_time

NODES_PATH = "/api/v1/nodes"
# Only workers: even a large cluster has few control-plane nodes.
PROFILES = ("worker", "infra", "worker-infra")
# How many container images each Node lists in its status.
IMAGE_COUNT = 25
VERSION = "132.0.1"
# Loopback addresses cannot be declared, so the nodes use the unrouted range that is reserved for
# benchmarks. Connections go to a loopback address instead, which is both the node's SSH host and
# the first address that its Node reports. No other test uses 127.251.0.0/16.
FIRST_DECLARED_ADDRESS = ipaddress.ip_address("198.18.0.1")
FIRST_LOOPBACK_ADDRESS = ipaddress.ip_address("127.251.0.1")
# The nodes' SSH port. Nothing listens on it, so a connection fails at once.
CLOSED_PORT = 1
PODS_PATH = "/api/v1/namespaces/kube-system/pods"
# The initial renewTime of every node Lease: 2025-01-01, in seconds since the epoch.
FIRST_RENEWAL = 1_735_689_600


def build_pillar(count: int) -> dict[str, Any]:
    """Return a ``metalk8s_expand`` pillar that declares ``count`` nodes."""
    nodes = {
        f"node-{number:05}": {
            "profile": PROFILES[number % len(PROFILES)],
            "address": str(FIRST_DECLARED_ADDRESS + number),
            "ssh": {"host": str(FIRST_LOOPBACK_ADDRESS + number), "port": CLOSED_PORT},
        }
        for number in range(count)
    }
    return {"defaults": {"version": VERSION}, "nodes": nodes}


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
    return Request("POST", NODES_PATH, json.dumps(body).encode())


def build_status_report(node: NodeSpec) -> Request:
    """Return the request with which the node's kubelet first reports its status."""
    path = f"{NODES_PATH}/{node.name}/status?fieldManager=kubelet"
    return Request(
        "PATCH",
        path,
        json.dumps({"status": _build_status(node)}).encode(),
        MERGE_PATCH,
    )


def build_lease_creation(node: NodeSpec) -> Request:
    """Return the request with which the node's kubelet creates its heartbeat Lease."""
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
    """Return a request that sets a node Lease's renewTime to ``seconds`` after its creation."""
    body = {"spec": {"renewTime": format_micro_time(FIRST_RENEWAL + seconds)}}
    return Request("PATCH", f"{LEASES_PATH}/{name}", json.dumps(body).encode(), MERGE_PATCH)


def list_components(node: NodeSpec) -> tuple[str, ...]:
    """Return the components that run as Pods on a node: MetalK8s's agents and static Pods."""
    return (*METALK8S_NODE_DAEMONS, *list_static_pods(node.roles))


def build_pod_creations(node: NodeSpec) -> list[Request]:
    """Return the requests that create the node's MetalK8s agent Pods and static Pods."""
    return [
        _build_pod_request(f"{component}-{node.name}", component, node)
        for component in list_components(node)
    ]


def build_pod_status_reports(node: NodeSpec) -> list[Request]:
    """Return the requests that mark the node's agent Pods and static Pods as Ready."""
    ready = {"type": "Ready", "status": "True", "lastTransitionTime": "2025-01-01T00:00:00Z"}
    status = {"status": {"phase": "Running", "conditions": [ready]}}
    paths = [f"{PODS_PATH}/{component}-{node.name}/status" for component in list_components(node)]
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
        "labels": {NODE_DAEMON_LABEL: component},
        "annotations": {"kubernetes.io/config.mirror": "0"},
    }
    body = {
        "metadata": metadata,
        "spec": {"nodeName": node.name, "hostNetwork": True, "containers": [container]},
    }
    return Request("POST", PODS_PATH, json.dumps(body).encode())


def _build_status(node: NodeSpec) -> dict[str, Any]:
    """Return the status of a healthy Node, with the fields that a real kubelet reports."""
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
        "images": [_build_image(number) for number in range(IMAGE_COUNT)],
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
