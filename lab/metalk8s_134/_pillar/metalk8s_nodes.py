"""The registered Nodes with their roles and versions, and the version of the cluster."""

import logging
import os

log = logging.getLogger(__name__)
ROLE_PREFIX = "node-role.kubernetes.io/"
METALK8S_PREFIX = "metalk8s.scality.com/"
MINE_FUNCTIONS = {
    name: [{"mine_function": "grains.get"}, f"metalk8s:{name}"]
    for name in ("control_plane_ip", "workload_plane_ip")
}


def ext_pillar(minion_id, pillar, kubeconfig):
    """Return ``metalk8s:nodes`` and ``metalk8s:cluster_version``, and a Node's mine functions."""
    if not os.path.exists(kubeconfig):
        return {}
    from kubernetes import client, config

    config.load_kube_config(kubeconfig)
    api = client.CoreV1Api()
    try:
        nodes = api.list_node(_request_timeout=10).items
        namespace = api.read_namespace("kube-system", _request_timeout=10)
    except Exception as error:
        log.error("cannot query the Kubernetes API: %s", error)
        return {"metalk8s": {"nodes": {"_errors": [str(error)]}}}
    nodes_by_name = {
        node.metadata.name: {
            "version": node.metadata.labels.get(f"{METALK8S_PREFIX}version"),
            "roles": [
                key[len(ROLE_PREFIX) :]
                for key in node.metadata.labels
                if key.startswith(ROLE_PREFIX)
            ],
        }
        for node in nodes
    }
    version = (namespace.metadata.annotations or {}).get(f"{METALK8S_PREFIX}cluster-version")
    data = {"metalk8s": {"nodes": nodes_by_name, "cluster_version": version}}
    if minion_id in nodes_by_name:
        data["mine_functions"] = MINE_FUNCTIONS
    return data
