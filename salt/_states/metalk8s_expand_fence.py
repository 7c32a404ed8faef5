"""
Prevent the Salt jobs of a run that has lost the cluster-wide lock from changing this host.

A run is one invocation of a runner function such as ``metalk8s_expand.expand``.
"""

from metalk8s_expand.commands.boundary import state_boundary
from metalk8s_expand.deployments.standalone.host import fence
from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "metalk8s_expand_fence"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def admitted(name, epoch=None, path=fence.PATH):
    """
    Fail if this host has already run a job of a newer ``metalk8s_expand`` run. Otherwise store this
    job's epoch. States that change the host require this one.

    name
        An arbitrary label. It is only displayed.
    epoch
        Fencing token of the run that started the job, from ``orchestrate:epoch`` in the pillar: a
        number that grows with each new holder of the cluster-wide lock. A job without an epoch was
        started manually, and is always allowed.
    path
        File on the host that stores the highest epoch seen so far.

    Fails if the host has seen a higher epoch, which means that a newer run took over the lock.
    """
    return fence.check_fencing_epoch(path, epoch, test=__opts__["test"])
