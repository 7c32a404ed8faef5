"""Write kubeconfigs that contain their private key."""

import base64
import subprocess


def managed(name):
    """Give the kubeconfig a new key. As in MetalK8s, the minion logs both keys as a diff."""
    command = ["openssl", "genpkey", "-algorithm", "RSA"]
    key = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=60)
    user = {"name": "kubernetes-super-admin", "user": {"client-key-data": base64.b64encode(key)}}
    config = {"apiVersion": "v1", "kind": "Config", "users": [user]}
    return __states__["file.serialize"](name=name, dataset=config, serializer="yaml", mode="0600")
