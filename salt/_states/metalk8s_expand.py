"""
Expand the cluster from an orchestration.

These states call the ``metalk8s_expand`` runner, so they run on the master. Unlike ``salt.runner``,
they perform a dry run when called with test=True.
"""

from metalk8s_expand.commands.state_result import build_state_result
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.platform.salt_calls.runners import call_runner

__virtualname__ = "metalk8s_expand"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


def expanded(name, dry_run=False, **kwargs):
    """
    Ensure that every node in the pillar, or each selected one, is in the cluster and healthy.

    The changes list the steps that modified each node, and the comment contains the report. If the
    run fails or is rejected, the state fails with the reasons.

    name
        An arbitrary label. It is only displayed.
    dry_run
        Show what would be done, as test=True does.
    kwargs
        The arguments of the runner's ``expand``, such as ``nodes`` and ``accept_loss``.

    .. code-block:: yaml

        Add the workers of the first rack:
          metalk8s_expand.expanded:
            - nodes: worker-1*
            - max_parallel: 3
    """
    return _call_runner(name, "expand", dry_run, kwargs)


def added(name, dry_run=False, **kwargs):
    """
    Ensure that one node has been added to the cluster and is healthy. The changes and the comment
    are the same as for ``expanded``.

    name
        Name of the node.
    dry_run
        Show what would be done, as test=True does.
    kwargs
        The arguments of the runner's ``add_node``: ``probe`` (run a test Pod on the node), ``plan``
        (the hash that the runner's ``plan`` returned; the state fails if the planned changes differ
        from those), ``wait_s`` (seconds to wait for the cluster-wide lock), ``accept_loss`` and
        ``drain_timeout_s``. For a node that the pillar does not list, also its settings:
        ``profile``, ``address``, ``ssh``, …

    .. code-block:: yaml

        Add worker-1:
          metalk8s_expand.added:
            - name: worker-1
    """
    return _call_runner(name, "add_node", dry_run, {"node": name, **kwargs})


def _call_runner(name, function, dry_run, kwargs):
    # The runner validates the arguments, with test=True as well.
    arguments = {key: value for key, value in kwargs.items() if not key.startswith("__")}
    arguments["dry_run"] = bool(__opts__.get("test")) or dry_run
    return build_state_result(name, call_runner(__opts__, f"metalk8s_expand.{function}", arguments))
