"""Wait until a cluster works again after all of its hosts have rebooted."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.lab.hosts import is_true, on

TIMEOUT_S = 300
CONTROLLERS = ("kube-controller-manager", "kube-scheduler")


@contextmanager
def rebooting() -> Iterator[None]:
    """Wait after the block, which reboots the hosts."""
    started = _format_now()
    yield
    booted = _format_now()
    deadline = time.monotonic() + TIMEOUT_S
    while problems := _find_kubernetes_problems(started, booted) or _find_salt_problems():
        assert time.monotonic() < deadline, f"{TIMEOUT_S} s after the reboot: {problems}"
        time.sleep(2)


def _format_now() -> str:
    """Return the time in a form that can be compared with the API's timestamps."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())


def _find_kubernetes_problems(started: str, booted: str) -> list[str]:
    """At first the API reports the status from before the reboot, so check the timestamps too."""
    query = ("get", "nodes,pods,leases", "--all-namespaces", "--output=json")
    process = on("bootstrap", "kubectl", "--request-timeout=10s", *query, check=False)
    if process.returncode:
        return [process.stderr]
    objects = json.loads(process.stdout)["items"]
    # A node whose deployment has failed or was interrupted is cordoned, and need not work.
    nodes = {
        obj["metadata"]["name"]
        for obj in objects
        if obj["kind"] == "Node" and not obj["spec"].get("unschedulable")
    }

    def works(obj: dict[str, Any]) -> bool:
        name = obj["metadata"]["name"]
        if obj["kind"] == "Node" and name in nodes:
            return is_true(obj, "Ready") and not is_true(obj, "PodNetworkUnavailable")
        if obj["kind"] == "Lease" and name in CONTROLLERS:
            return obj["spec"]["renewTime"] > booted
        if obj["kind"] == "Pod" and obj["spec"].get("nodeName") in nodes:
            return obj["status"]["phase"] in ("Succeeded", "Failed") or _has_restarted(obj, started)
        return True

    return [f"{obj['kind']} {obj['metadata']['name']}" for obj in objects if not works(obj)]


def _has_restarted(pod: dict[str, Any], since: str) -> bool:
    return is_true(pod, "Ready") and all(
        container["state"].get("running", {}).get("startedAt", "") > since
        for container in pod["status"]["containerStatuses"]
    )


def _find_salt_problems() -> list[str]:
    process = on("bootstrap", "salt", "--timeout=5", "*", "test.ping", check=False)
    return [process.stdout + process.stderr] if process.returncode else []
