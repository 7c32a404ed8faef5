"""
A salt-ssh roster of MetalK8s nodes. The SSH settings of a node come from its entry in the pillar
key ``metalk8s_expand:nodes`` or, if it has none, from the annotations of its Node object.
"""

from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.commands.boundary import roster_boundary
from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "metalk8s_expand"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@roster_boundary
def targets(tgt, tgt_type="glob", **kwargs):
    """
    Return the salt-ssh roster entries of the matching nodes.

    tgt
        A name, a pattern, a list of names, or a nodegroup: either one from the master's
        configuration, or a role such as ``etcd``.
    tgt_type
        ``glob``, ``list``, ``pcre`` or ``nodegroup``.

    Naming a node that is unknown or has invalid annotations raises SaltClientError. If such a node
    only matches a pattern, it is skipped with a warning in the log.

    CLI Example:

    .. code-block:: bash

        salt-ssh --roster metalk8s_expand 'worker-*' test.ping
    """
    return roster.resolve_entries(__opts__, tgt, tgt_type)
