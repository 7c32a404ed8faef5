"""Call the Kubernetes API with the same client library and kubeconfig as MetalK8s's master."""

import datetime

HAVE_CLIENT = True
try:
    from kubernetes import client, config
except ImportError:
    HAVE_CLIENT = False


def __virtual__():
    return HAVE_CLIENT or (False, "the Python package kubernetes is not installed")


def _connect(kind):
    config.load_kube_config(__opts__["kubernetes.kubeconfig"])
    return getattr(client, kind)()


def node(name):
    """Return a Node."""
    return _connect("CoreV1Api").read_node(name).to_dict()


def set_unschedulable(name, value):
    """Cordon or uncordon a Node."""
    return _connect("CoreV1Api").patch_node(name, {"spec": {"unschedulable": value}}).to_dict()


def set_metadata(name, kind, values):
    """Set ``labels`` or ``annotations`` of a Node; None removes one."""
    return _connect("CoreV1Api").patch_node(name, {"metadata": {kind: values}}).to_dict()


def evictable(name):
    """Return the namespace and name of each Pod of a Node that a drain evicts.

    Only Pods of DaemonSets, static Pods and pending Pods stay. The drain always forces, so it also
    deletes bare Pods, Pods with an emptyDir, and finished Pods with their logs.
    """
    pods = _connect("CoreV1Api").list_pod_for_all_namespaces(field_selector=f"spec.nodeName={name}")
    return [
        (pod.metadata.namespace, pod.metadata.name)
        for pod in pods.items
        if "kubernetes.io/config.mirror" not in (pod.metadata.annotations or {})
        and not any(owner.kind == "DaemonSet" for owner in pod.metadata.owner_references or ())
        and pod.status.phase != "Pending"
    ]


def evict(namespace, name):
    """Evict a Pod; return False while a disruption budget forbids it."""
    metadata = client.V1ObjectMeta(name=name, namespace=namespace)
    try:
        _connect("CoreV1Api").create_namespaced_pod_eviction(
            name, namespace, client.V1Eviction(metadata=metadata)
        )
    except client.ApiException as error:
        if error.status == 404:
            return True
        if error.status == 429:
            return False
        raise
    return True


def rollout_restart(name, namespace, **_kwargs):
    """Restart the Pods of a Deployment."""
    now = datetime.datetime.now(datetime.timezone.utc).isoformat()
    template = {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": now}}}
    _connect("AppsV1Api").patch_namespaced_deployment(
        name, namespace, {"spec": {"template": template}}
    )
    return True


def apply_service(namespace, name, spec):
    """Create a Service and its Namespace, or patch the existing Service."""
    api = _connect("CoreV1Api")
    body = {"metadata": {"name": name}, "spec": spec}
    _create(api.create_namespace, {"metadata": {"name": namespace}})
    if not _create(api.create_namespaced_service, namespace, body):
        api.patch_namespaced_service(name, namespace, body)
    return True


def apply_config_map(manifest):
    """Create a ConfigMap, or replace the existing one."""
    api = _connect("CoreV1Api")
    name, namespace = manifest["metadata"]["name"], manifest["metadata"]["namespace"]
    if not _create(api.create_namespaced_config_map, namespace, manifest):
        api.replace_namespaced_config_map(name, namespace, manifest)
    return True


def _create(create, *arguments):
    """Create an object; return False if it already exists."""
    try:
        create(*arguments)
    except client.ApiException as error:
        if error.status == 409:
            return False
        raise
    return True
