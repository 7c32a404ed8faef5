"""Register etcd members."""


def member_present(name, peer_urls):
    """Add a voting member, unless etcd already lists all of these URLs."""
    existing_urls = {
        url for member in __salt__["metalk8s_etcd.members"]() for url in member["peer_urls"]
    }
    if existing_urls >= set(peer_urls):
        return {"name": name, "result": True, "changes": {}, "comment": "the member exists"}
    if __opts__["test"]:
        return {"name": name, "result": None, "changes": {}, "comment": "the member is missing"}
    try:
        added = __salt__["metalk8s_etcd.add_etcd_node"](peer_urls)
    except OSError as error:
        return {"name": name, "result": False, "changes": {}, "comment": str(error)}
    return {"name": name, "result": True, "changes": {"added": added}, "comment": ""}
