"""
The ``metalk8s_expand`` roster under the name ``kubernetes``, which is the lab master's default.

It stands in for MetalK8s's own roster, and has the same file name.
"""

from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.commands.boundary import roster_boundary
from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "kubernetes"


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

        salt-ssh --roster kubernetes 'worker-*' test.ping
    """
    return roster.resolve_entries(__opts__, tgt, tgt_type)  # noqa: F821
