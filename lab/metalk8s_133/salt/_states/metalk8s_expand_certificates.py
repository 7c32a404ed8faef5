"""Stands in for the states of the same name that the lab's roles use on a new node."""

PLUGIN = "_states/metalk8s_expand_certificates.py"


def signed(name, certificates, contents, ca_server, days_remaining):
    """Ensure that the node has valid certificates."""
    arguments = {
        "name": name,
        "certificates": certificates,
        "contents": contents,
        "ca_server": ca_server,
        "days_remaining": days_remaining,
    }
    return __salt__["lab_library.call"](PLUGIN, "signed", arguments)
