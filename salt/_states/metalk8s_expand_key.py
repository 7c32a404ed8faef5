"""
Accept a minion's key. An orchestration applies this state on the master.
"""

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import minion_key, roster
from metalk8s_expand.commands.boundary import state_boundary
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.platform.clock import Clock

__virtualname__ = "metalk8s_expand_key"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def accepted(name, timeout=60):
    """
    Ensure that the minion's key is accepted, and that the minion responds. The key is first
    compared with the one on the host, which is read over SSH.

    name
        ID of the minion, which is the name of the node.
    timeout
        Seconds to wait for the key to arrive, and for the minion to respond after that.

    Fails if the key on the master belongs to another host.
    """
    cluster = ClusterContext.from_opts(__opts__)
    keys = cluster.keys()
    if __opts__["test"]:
        return minion_key.predict_change(keys, name)
    target = roster.resolve_targets(__opts__, name)[name]
    return minion_key.accept(keys, cluster.minions(), cluster.ssh(), target, timeout, Clock())
