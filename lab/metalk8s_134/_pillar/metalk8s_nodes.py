"""The registered Nodes with their roles and versions, and the version of the cluster."""

import logging
import os

log = logging.getLogger(__name__)
ROLE_PREFIX = "node-role.kubernetes.io/"
METALK8S_PREFIX = "metalk8s.scality.com/"


def ext_pillar(minion_id, pillar, kubeconfig):
    """Return ``metalk8s:nodes`` and ``metalk8s:cluster_version``."""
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
    return {"metalk8s": {"nodes": nodes_by_name, "cluster_version": version}}
