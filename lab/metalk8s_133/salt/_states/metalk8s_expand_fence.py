"""Stands in for the states of the same name that the lab's roles use on a new node."""

PLUGIN = "_states/metalk8s_expand_fence.py"


def admitted(name, epoch):
    """Fail if this host has already run a job of a newer run."""
    arguments = {"name": name, "epoch": epoch}
    return __salt__["lab_library.call"](PLUGIN, "admitted", arguments)
