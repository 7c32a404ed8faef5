"""Drain Nodes."""

import time


def node_drained(name, timeout=3600, **_kwargs):
    """Evict the Pods of a Node, and wait until they are gone."""
    deadline = time.monotonic() + timeout
    evicted = set()
    while True:
        remaining = __salt__["metalk8s_kubernetes.evictable"](name)
        if not remaining:
            break
        if time.monotonic() > deadline:
            comment = f"these Pods are still there: {remaining}"
            return {"name": name, "result": False, "changes": {}, "comment": comment}
        for namespace, pod in remaining:
            if __salt__["metalk8s_kubernetes.evict"](namespace, pod):
                evicted.add(f"{namespace}/{pod}")
        time.sleep(1)
    changes = {"evicted": sorted(evicted)} if evicted else {}
    return {"name": name, "result": True, "changes": changes, "comment": ""}
