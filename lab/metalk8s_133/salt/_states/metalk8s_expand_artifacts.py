"""Stands in for the states of the same name that the lab's roles use on a new node."""

PLUGIN = "_states/metalk8s_expand_artifacts.py"


def unpacked(name, url, sha256):
    """Ensure that a tar archive is unpacked at ``/``."""
    arguments = {"name": name, "url": url, "sha256": sha256}
    return __salt__["lab_library.call"](PLUGIN, "unpacked", arguments)


def imported(name, images):
    """Ensure that the container runtime has these images."""
    arguments = {"name": name, "images": images}
    return __salt__["lab_library.call"](PLUGIN, "imported", arguments)
