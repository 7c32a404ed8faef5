"""Stands in for the states of the same name that the lab's roles use on a new node."""

PLUGIN = "_states/metalk8s_expand_host.py"


def command(name, done):
    """Run a shell command, unless a check shows that it is not needed."""
    arguments = {"name": name, "done": done}
    return __salt__["lab_library.call"](PLUGIN, "command", arguments)


def ready(name, done):
    """Wait until this host's Node is Ready."""
    arguments = {"name": name, "done": done}
    return __salt__["lab_library.call"](PLUGIN, "ready", arguments)
