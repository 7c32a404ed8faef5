"""Cordon and uncordon Nodes."""


def _set_unschedulable(name, value):
    before = bool(__salt__["metalk8s_kubernetes.node"](name)["spec"]["unschedulable"])
    changes = {} if before == value else {"old": before, "new": value}
    if changes and not __opts__["test"]:
        __salt__["metalk8s_kubernetes.set_unschedulable"](name, value)
    result = None if changes and __opts__["test"] else True
    return {"name": name, "result": result, "changes": changes, "comment": ""}


def node_cordoned(name, **kwargs):
    """Ensure that the Node is unschedulable."""
    return _set_unschedulable(name, True)


def node_uncordoned(name, **kwargs):
    """Ensure that the Node is schedulable, no matter who cordoned it."""
    return _set_unschedulable(name, False)
