"""Stop the API server, which happens before its etcd member is removed."""

import os

from metalk8s_expand.platform.remote.reset.paths import API_SERVER_MANIFEST
from metalk8s_expand.platform.remote.reset.services import (
    API_SERVER_PORT,
    is_listening,
    is_running_or_enabled,
    stop_containers,
)

PORT_CLOSE_TIMEOUT_S = 10


def stop_api_server(host):
    """Remove the API server's manifest, and wait until no process listens on its port."""

    def is_port_closed():
        return not is_listening(host, API_SERVER_PORT)

    if host.exists(API_SERVER_MANIFEST):
        os.unlink(host.add_root(API_SERVER_MANIFEST))
        host.changes.append("removed " + API_SERVER_MANIFEST)
    if is_port_closed():
        return

    # Let the kubelet stop it, but reserve enough time to stop the container directly.
    kubelet_timeout_s = host.request["seconds"] - 15
    if not is_running_or_enabled(host, "kubelet") or not host.wait_until(
        is_port_closed, kubelet_timeout_s
    ):
        stop_containers(host, 'labels."io.kubernetes.container.name"==kube-apiserver')
    if host.wait_until(is_port_closed, PORT_CLOSE_TIMEOUT_S):
        host.changes.append("the API server has stopped")
    else:
        host.failed.append(f"a process still serves port {API_SERVER_PORT}")
