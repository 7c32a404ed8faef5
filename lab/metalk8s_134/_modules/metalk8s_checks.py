"""Check a host before it is deployed. The errors have the key words of the original's."""

import salt.utils.yaml
from salt.exceptions import CheckError

# This is not in defaults.yaml, so it stands for a problem that only MetalK8s's check finds.
UNLISTED_SERVICE = "postfix"
KUBELET_PORT = 10250


def node(conflicting_services=None, service_cidr=None, raises=True, saltenv="base", **_kwargs):
    """Check that no conflicting service is running, and that the Service network is routable."""
    if conflicting_services is None:
        defaults = __salt__["cp.get_file_str"]("salt://metalk8s/defaults.yaml", saltenv)
        conflicting_services = salt.utils.yaml.safe_load(defaults)["conflicting_services"]
    problems = [
        f"Service {service} conflicts with MetalK8s"
        for service in [*conflicting_services, UNLISTED_SERVICE]
        if __salt__["service.status"](service)
    ]
    problems += [
        f"only the kubelet should be listening on port {KUBELET_PORT}, not {process} (PID: {pid})"
        for pid, process in __salt__["metalk8s_network.list_listeners"](KUBELET_PORT)
        if process != "kubelet"
    ]
    routes = __salt__["cmd.run_stdout"]("ip -4 route show default")
    if service_cidr and not routes and not __salt__["cmd.run_stdout"]("ip -4 route show"):
        problems.append(f"Invalid networks:service CIDR: no route leads to {service_cidr}")
    if not problems:
        return True
    message = f"Node {__grains__['id']}: " + "\n".join(problems)
    if raises:
        raise CheckError(message)
    return message
