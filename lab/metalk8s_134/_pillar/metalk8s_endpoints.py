"""The ready addresses of the Salt master."""

SERVICE = "salt-master"


def ext_pillar(minion_id, pillar, kubeconfig):
    """Return ``metalk8s:endpoints``. The list is empty while the master's Pod is not Ready."""
    from kubernetes import client, config

    try:
        config.load_kube_config(kubeconfig)
        api = client.CoreV1Api()
        [subset] = api.read_namespaced_endpoints(
            SERVICE, "kube-system", _request_timeout=10
        ).subsets
        ports = {port.name: port.port for port in subset.ports}
        endpoints = [{"ip": address.ip, "ports": ports} for address in subset.addresses]
    except Exception as error:
        errors = {"_errors": [f"{SERVICE} has no ready endpoint: {error}"]}
        return {"metalk8s": {"endpoints": {SERVICE: [], **errors}, **errors}}
    return {"metalk8s": {"endpoints": {SERVICE: endpoints}}}
