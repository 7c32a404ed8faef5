"""Wait until the salt-master Pod is Ready. MetalK8s cannot deploy a node before that."""

import json
from typing import Any, Dict, List

from . import containers, paths
from .errors import ExitCode, InstallError
from .host import Host
from .output import get_last_line, print_info
from .sync import KUBECTL_TIMEOUT_S

# After this many failures in a row, kubectl counts as unusable.
MAX_KUBECTL_ATTEMPTS = 10
_KUBECTL = ["kubectl", f"--kubeconfig={paths.KUBECONFIG}"]
_POD = ["pods", "--namespace=kube-system", "--selector=app=salt-master"]


def wait_for_ready_pod(host: Host, timeout_s: int) -> None:
    """Raise InstallError on timeout. If kubectl keeps failing, only print a note."""
    deadline = host.read_clock() + timeout_s
    command = [*_KUBECTL, "get", *_POD, "--output=json", "--request-timeout=20s"]
    failures = 0
    is_announced = False
    while True:
        result = host.run(command, KUBECTL_TIMEOUT_S)
        failures = failures + 1 if result.exit_code != 0 else 0
        is_late = host.read_clock() > deadline
        if failures == MAX_KUBECTL_ATTEMPTS or (failures and is_late):
            cause = get_last_line(result.stderr)
            print_info(f"note: cannot tell whether the salt-master Pod is Ready: {cause}")
            return
        if not failures and _is_ready(host, json.loads(result.stdout)["items"]):
            return
        if is_late:
            describe = " ".join([*_KUBECTL, "describe", *_POD])
            raise InstallError(
                ExitCode.TIMEOUT,
                f"the extension is installed, but the salt-master Pod is not Ready after "
                f"{timeout_s} s: see {describe}, then run the same command again",
            )
        if not is_announced:
            print_info("waiting for the salt-master Pod to be Ready")
            is_announced = True
        host.sleep(containers.POLL_INTERVAL_S)


def _is_ready(host: Host, pods: List[Dict[str, Any]]) -> bool:
    # For a moment after a restart, the status still describes the stopped containers.
    running = containers.list_api_containers(host).union(containers.list_master_containers(host))
    for pod in pods:
        status = pod.get("status", {})
        conditions = {each["type"]: each["status"] for each in status.get("conditions", ())}
        reported = {
            each.get("containerID", "").partition("://")[2]
            for each in status.get("containerStatuses", ())
        }
        if conditions.get("Ready") == "True" and reported == running:
            return True
    return False
