"""Kubernetes objects that both the integration tests and the lab tests create."""

VOLUME_DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "volumes.storage.metalk8s.scality.com"},
    "spec": {
        "group": "storage.metalk8s.scality.com",
        "scope": "Cluster",
        "names": {"kind": "Volume", "plural": "volumes", "singular": "volume"},
        "versions": [
            {
                "name": "v1alpha1",
                "served": True,
                "storage": True,
                "schema": {
                    "openAPIV3Schema": {
                        "type": "object",
                        "x-kubernetes-preserve-unknown-fields": True,
                    }
                },
            }
        ],
    },
}


def operator_volume(name, node):
    """Return a Volume of MetalK8s's storage operator on the disks of a node."""
    spec = {"nodeName": node, "storageClassName": "metalk8s", "sparseLoopDevice": {"size": "1Gi"}}
    return {
        "apiVersion": "storage.metalk8s.scality.com/v1alpha1",
        "kind": "Volume",
        "metadata": {"name": name},
        "spec": spec,
    }


def eviction_webhook(name, url, pod_prefix=None, ca_bundle=None, **settings):
    """Return an admission webhook for the evictions of Pods whose name has a prefix, or of all Pods."""
    rule = {
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["pods/eviction"],
    }
    webhook = {
        "name": f"{name}.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {"url": url, "caBundle": ca_bundle},
        "rules": [rule],
        **settings,
    }
    if pod_prefix:
        expression = f"request.name.startsWith('{pod_prefix}')"
        webhook["matchConditions"] = [{"name": "pod", "expression": expression}]
    return {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": name},
        "webhooks": [webhook],
    }


DISKS_PATH = "/apis/metalk8s.scality.com/v1alpha1/discoveredphysicaldisks"


def disk_definition(is_selectable):
    """Return the CRD of MetalK8s's disk agent, with or without its selectable field."""
    spec = {"type": "object", "properties": {"nodeName": {"type": "string"}}}
    status = {"type": "object", "properties": {"available": {"type": "boolean"}}}
    schema = {"type": "object", "properties": {"spec": spec, "status": status}}
    version = {"name": "v1alpha1", "served": True, "storage": True}
    version["schema"] = {"openAPIV3Schema": schema}
    version["selectableFields"] = [{"jsonPath": ".spec.nodeName"}] if is_selectable else []
    return {
        "metadata": {"name": "discoveredphysicaldisks.metalk8s.scality.com"},
        "spec": {
            "group": "metalk8s.scality.com",
            "scope": "Cluster",
            "names": {"kind": "DiscoveredPhysicalDisk", "plural": "discoveredphysicaldisks"},
            "versions": [version],
        },
    }


def discovered_disk(node, slot):
    return {
        "apiVersion": "metalk8s.scality.com/v1alpha1",
        "kind": "DiscoveredPhysicalDisk",
        "metadata": {"name": f"{node}-megaraid-0-{slot}"},
        "spec": {"nodeName": node},
        "status": {"available": True},
    }
