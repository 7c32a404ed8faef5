"""
Install a Salt minion over SSH. An orchestration applies this state on the master.
"""

from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.commands.boundary import state_boundary
from metalk8s_expand.deployments.standalone import minion_install
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.platform.clock import Clock

__virtualname__ = "metalk8s_expand_minion"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def running(name, archive, configuration, unit, saltenv):
    """
    Ensure that the host runs a Salt minion with this configuration, the master's public key and
    the extension modules of the saltenv. The minion's key is read over SSH and accepted before the
    minion starts. The state then waits until the minion responds.

    name
        ID of the minion, which is the name of the node.
    archive
        ``url`` and ``sha256`` of the archive that contains Salt.
    configuration
        Options of the minion.
    unit
        Path of the minion's systemd unit in the saltenv.
    saltenv
        Saltenv from which the extension modules are copied.

    Fails if the host is unreachable over SSH, if the key on the master belongs to another host, or
    if the minion cannot be installed or does not respond.
    """
    if __opts__["test"]:
        return "the minion would be installed or updated, and its key accepted"
    target = roster.resolve_targets(__opts__, name)[name]
    request = minion_install.build_request(__opts__, saltenv, archive, configuration, unit)
    return minion_install.ensure_minion_running(__opts__, target, request, Clock())
