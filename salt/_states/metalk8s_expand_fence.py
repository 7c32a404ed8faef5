"""
Prevent the jobs of a run that has lost the lock from changing this host.
"""

from metalk8s_expand.boundary import state_boundary
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.standalone import fence

__virtualname__ = "metalk8s_expand_fence"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def admitted(name, epoch=None, path=fence.PATH):
    """
    Ensure that no newer run has worked on this host. States that change the host require this one.

    name
        An arbitrary label. It is only displayed.
    epoch
        Fencing epoch of the run that started the job, from ``orchestrate:epoch`` in the pillar. A
        job without an epoch was started manually, and is always allowed.
    path
        File on the host that stores the highest epoch seen so far.

    Fails if the host has seen a higher epoch, which means that a newer run took over the lock.
    """
    return fence.check_fencing_epoch(path, epoch, test=__opts__["test"])
