"""Report whether this Pod reaches the Pods of the other nodes, and taint an isolated node.

This script stands in for MetalK8s's node-problem-detector and node-warden, with their intervals.
"""

import datetime
import json
import os
import socket
import ssl
import threading
import time
import urllib.request

PORT = 20257
INTERVAL_S = 30
CONNECT_TIMEOUT_S = 2
TAINT_AFTER_S = 60
CONDITION = "PodNetworkUnavailable"
TAINT = {"key": "node.scality.com/workload-plane-unreachable", "effect": "NoExecute"}
NODE = f"/api/v1/nodes/{os.environ['NODE_NAME']}"
PODS = "/api/v1/namespaces/metalk8s-monitoring/pods?labelSelector=app%3Dnode-problem-detector"


def call_api(path, patch=None):
    headers = {
        "Authorization": f"Bearer {os.environ['TOKEN']}",
        "Content-Type": "application/strategic-merge-patch+json",
    }
    request = urllib.request.Request(
        f"https://{os.environ['KUBERNETES_SERVICE_HOST']}{path}",
        data=None if patch is None else json.dumps(patch).encode(),
        headers=headers,
        method="GET" if patch is None else "PATCH",
    )
    context = ssl.create_default_context(cadata=os.environ["CA_CERTIFICATE"])
    with urllib.request.urlopen(request, timeout=10, context=context) as response:
        return json.load(response)


def has_condition(resource, kind):
    conditions = resource["status"].get("conditions", [])
    return any(entry["type"] == kind and entry["status"] == "True" for entry in conditions)


def accept_connections(server):
    while True:
        connection, _ = server.accept()
        connection.close()


def is_reachable(address):
    try:
        socket.create_connection((address, PORT), CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def report_condition():
    """Set the condition of this node, and return whether the node is isolated."""
    peers = [
        pod["status"]["podIP"]
        for pod in call_api(PODS)["items"]
        if has_condition(pod, "Ready") and pod["spec"]["nodeName"] != os.environ["NODE_NAME"]
    ]
    reached = sum(map(is_reachable, peers))
    is_isolated = 2 * reached < len(peers)
    condition = {
        "type": CONDITION,
        "status": str(is_isolated),
        "reason": "PodNetworkUnreachable" if is_isolated else "PodNetworkReady",
        "message": f"reached {reached} of {len(peers)} peers",
        "lastHeartbeatTime": datetime.datetime.now(datetime.timezone.utc).isoformat(),
    }
    call_api(f"{NODE}/status", {"status": {"conditions": [condition]}})
    return is_isolated


def update_taint(isolated_s):
    """Taint this node if it has been isolated for a while, unless most nodes are affected."""
    needs_taint = False
    if isolated_s >= TAINT_AFTER_S:
        nodes = call_api("/api/v1/nodes")["items"]
        needs_taint = 2 * sum(has_condition(node, CONDITION) for node in nodes) <= len(nodes)
    node = call_api(NODE)
    taints = node["spec"].get("taints", [])
    others = [taint for taint in taints if taint["key"] != TAINT["key"]]
    if needs_taint != (others != taints):
        metadata = {"resourceVersion": node["metadata"]["resourceVersion"]}
        taints = [*others, TAINT] if needs_taint else others
        call_api(NODE, {"metadata": metadata, "spec": {"taints": taints}})


def main():
    server = socket.create_server(("", PORT))
    threading.Thread(target=accept_connections, args=(server,), daemon=True).start()
    last_connected = time.monotonic()
    while True:
        try:
            if not report_condition():
                last_connected = time.monotonic()
            update_taint(time.monotonic() - last_connected)
        except OSError as error:
            print(f"the API does not respond: {error}", flush=True)
            time.sleep(CONNECT_TIMEOUT_S)
        else:
            time.sleep(INTERVAL_S)


main()
