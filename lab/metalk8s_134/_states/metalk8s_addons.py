"""Update the Service of the control-plane ingress with addresses from the Salt mine."""

INGRESS_IP = "metalk8s:cluster_config:status:controlPlane:ingress:ip"


def ingress_exposed(name):
    """Ensure that the Service lists the ingress address first, and then the other masters."""
    addresses = _read_mine("control_plane_ip", __salt__["metalk8s.minions_by_role"]("master"))
    [bootstrap] = __salt__["metalk8s.minions_by_role"]("bootstrap")
    ingress = __salt__["pillar.get"](INGRESS_IP, addresses[bootstrap])
    others = sorted(set(addresses.values()) - {ingress})
    spec = {"externalIPs": [ingress, *others], "ports": [{"name": "https", "port": 8443}]}
    if __opts__["test"]:
        return {"name": name, "result": None, "changes": spec, "comment": ""}
    __salt__["metalk8s_kubernetes.apply_service"]("metalk8s-ingress", name, spec)
    return {"name": name, "result": True, "changes": spec, "comment": ""}


def _read_mine(function, nodes):
    mine = __salt__["saltutil.runner"]("mine.get", tgt="*", fun=function)
    return {node: mine[node] for node in nodes if node in mine}
