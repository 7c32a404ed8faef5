"""
Replacement for the roster ``kubernetes`` of the "Cluster expansion" page. It equals
``metalk8s_expand``.

The file has the name of MetalK8s's own file, so that inside a MetalK8s tree MetalK8s's file takes
precedence.
"""

from metalk8s_expand.boundary import roster_boundary
from metalk8s_expand.cluster import roster
from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "kubernetes"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@roster_boundary
def targets(tgt, tgt_type="glob", **kwargs):
    """
    Return salt-ssh's roster entries of the nodes that match.

    tgt
        Name, pattern, list of names, or nodegroup (of the configuration, or a role such as
        ``etcd``).
    tgt_type
        ``glob``, ``list``, ``pcre`` or ``nodegroup``.

    An exactly named node that is unknown, or whose annotations are bad, raises a SaltClientError.
    Other such nodes are skipped with a warning in the log.

    CLI Example:

    .. code-block:: bash

        salt-ssh --roster kubernetes 'worker-*' test.ping
    """
    return roster.resolve_entries(__opts__, tgt, tgt_type)
