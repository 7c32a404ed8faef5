"""The members of etcd."""


def ext_pillar(minion_id, pillar):
    """Return ``metalk8s:etcd:members``. The list is empty if it cannot be read."""
    etcd = {"members": []}
    try:
        endpoint = __salt__["metalk8s_etcd.find_endpoint"](pillar["metalk8s"]["nodes"])
        if endpoint:
            etcd["members"] = __salt__["metalk8s_etcd.members"](endpoint)
    except Exception as error:
        etcd["_errors"] = [f"cannot list the members of etcd: {error}"]
    return {"metalk8s": {"etcd": etcd}}
