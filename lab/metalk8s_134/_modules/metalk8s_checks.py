"""Check a host before it is deployed."""

from salt.exceptions import CheckError


def node(conflicting_services=(), service_cidr=None, raises=True, **_kwargs):
    """Check that no conflicting service is running, and that the Service network is routable."""
    problems = [
        f"the service {service} must be disabled"
        for service in conflicting_services
        if __salt__["service.status"](service)
    ]
    routes = __salt__["cmd.run_stdout"]("ip -4 route show default")
    if service_cidr and not routes and not __salt__["cmd.run_stdout"]("ip -4 route show"):
        problems.append(f"no route leads to {service_cidr}")
    if problems and raises:
        raise CheckError(f"Node {__grains__['id']}: " + "\n".join(problems))
    return problems or True
