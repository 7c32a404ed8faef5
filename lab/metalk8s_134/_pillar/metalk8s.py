"""The networks, from MetalK8s's bootstrap configuration."""

import salt.utils.files
import salt.utils.yaml

MASTER_PUBLIC_KEY = "/etc/salt/pki/master/master.pub"


def ext_pillar(minion_id, pillar, path):
    """Return the networks, the CA's minion, and what a host without a Node needs for its minion."""
    with salt.utils.files.fopen(path) as file:
        config = salt.utils.yaml.safe_load(file)
    with salt.utils.files.fopen(MASTER_PUBLIC_KEY) as file:
        master_public_key = file.read()
    networks = config["networks"]
    return {
        "networks": {
            "control_plane": {"cidr": _ensure_list(networks["controlPlane"]["cidr"])},
            "workload_plane": {
                "cidr": _ensure_list(networks["workloadPlane"]["cidr"]),
                "mtu": networks["workloadPlane"].get("mtu", 1460),
            },
            "pod": networks.get("pods", "10.233.0.0/16"),
            "service": networks.get("services", "10.96.0.0/12"),
        },
        "metalk8s": {
            "ca": {"minion": config["ca"]["minion"]},
            "master_public_key": master_public_key,
            "no_proxy": [],
        },
    }


def _ensure_list(value):
    return value if isinstance(value, list) else [value]
