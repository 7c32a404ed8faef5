"""A StatefulSet with an attached volume. The helpers stand in for a CSI driver's attacher."""

import json

from tests.lab import drain_workloads as workloads
from tests.lab.hosts import get, kubectl, until

NAME = "database"
DRIVER = "disk.example.com"


def attach_to(node):
    """Bind the Pod to a node, and wait until its kubelet uses the volume."""
    access = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    size = {"storage": "1Gi"}
    volume = {**access, "capacity": size, "csi": {"driver": DRIVER, "volumeHandle": NAME}}
    claim = {**access, "resources": {"requests": size}, "volumeName": NAME}
    stateful_set = workloads.workload(
        NAME,
        "StatefulSet",
        nodeSelector={"kubernetes.io/hostname": node},
        volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": NAME}}],
    )
    [container] = stateful_set["spec"]["template"]["spec"]["containers"]
    container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    workloads.create(
        workloads.api_object("v1", "PersistentVolume", NAME, volume),
        workloads.api_object("v1", "PersistentVolumeClaim", NAME, claim),
        stateful_set,
    )
    until("the request to attach the volume", list_attachments, 120)
    patch = json.dumps({"status": {"attached": True}})
    kubectl("patch", *list_attachments(), "--subresource=status", "--type=merge", "--patch", patch)

    def is_in_use():
        status = get("node", node)["status"]
        return status.get("volumesAttached") and status.get("volumesInUse")

    until("the kubelet to use the volume", is_in_use, 120)


def list_attachments():
    return kubectl("get", "volumeattachments", "--output=name").split()


def run_protected_pod(node):
    """Start a Pod whose disruption budget forbids its eviction."""
    selector = {"kubernetes.io/hostname": node}
    workloads.create(
        workloads.workload("protected", nodeSelector=selector),
        workloads.budget("protected", "protected", 1),
    )
    kubectl("rollout", "status", "deployment/protected", "--timeout=120s")
