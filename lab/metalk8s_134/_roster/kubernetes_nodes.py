"""Build the salt-ssh roster from the annotations of Nodes."""

import fnmatch
import os

__virtualname__ = "kubernetes"
SSH_PREFIX = "metalk8s.scality.com/ssh-"
# Only 134 has this script.
PRE_FLIGHT = "/etc/salt/ssh-preflight.sh"


def __virtual__():
    return __virtualname__


def targets(tgt, tgt_type="glob", **_kwargs):
    """Return the roster entries of the Nodes that match the target."""
    from kubernetes import client, config

    config.load_kube_config(__opts__["kubernetes.kubeconfig"])
    roster = {}
    for node in client.CoreV1Api().list_node().items:
        name = node.metadata.name
        annotations = node.metadata.annotations or {}
        is_match = fnmatch.fnmatch(name, tgt) if tgt_type == "glob" else name in tgt
        if is_match:
            roster[name] = {
                "host": annotations.get(f"{SSH_PREFIX}host", name),
                "port": int(annotations.get(f"{SSH_PREFIX}port", 22)),
                "user": annotations.get(f"{SSH_PREFIX}user", "root"),
                "priv": annotations.get(f"{SSH_PREFIX}key-path", "salt-ssh.rsa"),
                # As in MetalK8s, any non-empty value enables sudo, even "false".
                "sudo": bool(annotations.get(f"{SSH_PREFIX}sudo", False)),
            }
            if os.path.exists(PRE_FLIGHT):
                roster[name]["ssh_pre_flight"] = PRE_FLIGHT
                roster[name]["ssh_pre_flight_args"] = "sudo" if roster[name]["sudo"] else ""
    return roster
