"""The addresses of the Salt master and of the repositories."""

# Whether each Service's unready addresses are listed too.
SERVICES = {"salt-master": False, "repositories": True}


def ext_pillar(minion_id, pillar, kubeconfig):
    """Return ``metalk8s:endpoints``. A Service without an address has an empty list."""
    endpoints = {}
    errors = []
    for service, lists_unready in SERVICES.items():
        try:
            endpoints[service] = _read_endpoints(kubeconfig, service, lists_unready)
        except Exception as error:
            endpoints[service] = []
            errors.append(f"{service} has no endpoint: {error}")
    failure = {"_errors": errors} if errors else {}
    return {"metalk8s": {"endpoints": {**endpoints, **failure}, **failure}}


def _read_endpoints(kubeconfig, service, lists_unready):
    from kubernetes import client, config

    config.load_kube_config(kubeconfig)
    api = client.CoreV1Api()
    [subset] = api.read_namespaced_endpoints(service, "kube-system", _request_timeout=10).subsets
    ports = {port.name: port.port for port in subset.ports}
    ready = subset.addresses or []
    unready = (subset.not_ready_addresses or []) if lists_unready else []
    if not ready and not unready:
        raise LookupError("its Pod is not Ready")
    return [{"ip": each.ip, "ports": ports, "ready": each in ready} for each in ready + unready]
