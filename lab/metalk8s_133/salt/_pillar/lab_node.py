"""What the lab's roles need to know about a node: its address, certificates and secrets."""

import json
import subprocess

COMMAND = ["/opt/salt/salt-3006/bin/python", "-I", "/etc/salt/lab-library/print_pillar.py"]
TIMEOUT_S = 120


def ext_pillar(minion_id, pillar, kubeconfig):
    """Return the keys that this project's external pillar provides on Salt 3006."""
    if minion_id.endswith("_master"):
        return {}
    from kubernetes import client, config

    config.load_kube_config(kubeconfig)
    nodes = client.CoreV1Api().list_node(_request_timeout=10, _preload_content=False).data
    output = subprocess.check_output([*COMMAND, minion_id], input=nodes, timeout=TIMEOUT_S)
    data = json.loads(output.decode())
    if "_ssh_version" in __opts__:
        # salt-ssh packs the whole pillar into a file that stays on the host.
        data.get("metalk8s", {}).pop("secrets", None)
    return data
