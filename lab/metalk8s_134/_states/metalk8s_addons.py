"""Update the add-on objects that list nodes, with addresses from the Salt mine."""

INGRESS_IP = "metalk8s:cluster_config:status:controlPlane:ingress:ip"


def ingress_exposed(name):
    """Ensure that the Service lists the ingress address first, and then the other masters."""
    addresses = _read_mine("control_plane_ip", __salt__["metalk8s.minions_by_role"]("master"))
    [bootstrap] = __salt__["metalk8s.minions_by_role"]("bootstrap")
    ingress = __salt__["pillar.get"](INGRESS_IP, addresses[bootstrap])
    others = sorted(set(addresses.values()) - {ingress})
    spec = {"externalIPs": [ingress, *others], "ports": [{"name": "https", "port": 8443}]}
    return _apply("service", "metalk8s-ingress", name, {"spec": spec})


def peers_listed(name):
    """Ensure that the ConfigMap has a line with the name and address of each Node."""
    addresses = _read_mine("workload_plane_ip", __pillar__["metalk8s"]["nodes"])
    lines = [f"{node} {address}\n" for node, address in sorted(addresses.items())]
    peers = "".join(["# node, workload-plane address\n", *lines])
    return _apply("config_map", "metalk8s-monitoring", name, {"data": {"peers": peers}})


def _read_mine(function, nodes):
    mine = __salt__["saltutil.runner"]("mine.get", tgt="*", fun=function)
    return {node: mine[node] for node in nodes if node in mine}


def _apply(kind, namespace, name, content):
    if __opts__["test"]:
        return {"name": name, "result": None, "changes": content, "comment": ""}
    __salt__["metalk8s_kubernetes.apply_object"](kind, namespace, name, content)
    return {"name": name, "result": True, "changes": content, "comment": ""}
