"""Manage ConfigMaps, and the labels and annotations of Nodes."""


def labels_exist(name, labels, **_kwargs):
    """Ensure that a Node has these labels."""
    current = __salt__["metalk8s_kubernetes.node"](name)["metadata"]["labels"] or {}
    missing = {key: value for key, value in labels.items() if key not in current}
    if missing:
        __salt__["metalk8s_kubernetes.set_metadata"](name, "labels", missing)
    _refresh_signing_policies()
    return {"name": name, "result": True, "changes": missing, "comment": ""}


def _refresh_signing_policies():
    """Tell the lab's CA about the Node. Unlike MetalK8s's, its pillar has policies for each node.

    This has no state of its own, because ``deploy_node`` must have exactly the original's states.
    """
    ca_minion = __pillar__["metalk8s"]["ca"]["minion"]
    options = {"wait": True, "timeout": 60}
    __salt__["saltutil.cmd"](ca_minion, "saltutil.refresh_pillar", kwarg=options)


def object_present(name, manifest, **_kwargs):
    """Create or replace a ConfigMap."""
    __salt__["metalk8s_kubernetes.apply_config_map"](manifest)
    return {"name": name, "result": True, "changes": {}, "comment": ""}


def object_updated(name, patch, **_kwargs):
    """Patch the annotations of a Node. A value of None removes the annotation."""
    annotations = patch["metadata"]["annotations"]
    current = __salt__["metalk8s_kubernetes.node"](name)["metadata"]["annotations"] or {}
    updates = {key: value for key, value in annotations.items() if current.get(key) != value}
    if updates:
        __salt__["metalk8s_kubernetes.set_metadata"](name, "annotations", updates)
    return {"name": name, "result": True, "changes": updates, "comment": ""}
