"""
Expand the cluster from an orchestration.

These states call the ``metalk8s_expand`` runner, so they run on the master. Unlike ``salt.runner``,
they perform a dry run when called with test=True.
"""

import os

from metalk8s_expand.cluster.config.sources import read_run_arguments, reject_ambiguous_label
from metalk8s_expand.commands.boundary import build_failed_state, drop_salt_kwargs
from metalk8s_expand.commands.state_result import build_state_result
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.salt.in_process.runners import call_runner

__virtualname__ = "metalk8s_expand"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


def expanded(name, dry_run=False, **kwargs):
    """
    Ensure that every node in the declaration, or each selected one, is in the cluster and healthy.

    The changes list the steps that modified each node, and the comment contains the report. If the
    run fails or is rejected, the state fails with the reasons.

    name
        A label, which selects nothing. If it lists declared nodes or profiles, the state needs
        ``nodes``, ``profiles`` or ``plan``.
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
    try:
        if not kwargs.keys() & {"nodes", "profiles", "plan"}:
            reject_ambiguous_label(_read_master_opts(), name)
    except SettingsError as error:
        return build_failed_state(name, error)
    return _call_runner(name, "expand", {"dry_run": dry_run, **kwargs})


def expanded_from_pillar(name):
    """
    Do the same as ``expanded``, with the arguments under the pillar key ``metalk8s_expand_run``.
    The SLS ``metalk8s_expand.expand`` consists of this state.

    name
        A label, which selects nothing.
    """
    try:
        arguments = read_run_arguments(_read_master_opts(), __pillar__)
    except SettingsError as error:
        return build_failed_state(name, error)
    return _call_runner(name, "expand", arguments)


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
        ``drain_timeout_s``. For a node that the declaration does not list, also its settings:
        ``profile``, ``address``, ``ssh``, …

    .. code-block:: yaml

        Add worker-1:
          metalk8s_expand.added:
            - name: worker-1
    """
    return _call_runner(name, "add_node", {"node": name, "dry_run": dry_run, **kwargs})


def _read_master_opts():
    if "master_job_cache" in __opts__:
        return __opts__
    # A minion on the master's host finds the master's configuration as ``saltutil.runner`` does.
    import salt.config

    return salt.config.master_config(os.path.join(os.path.dirname(__opts__["conf_file"]), "master"))


def _call_runner(name, function, kwargs):
    # The runner validates the arguments, with test=True as well.
    arguments = drop_salt_kwargs(kwargs)
    if __opts__.get("test"):
        arguments["test"] = True
    return build_state_result(name, call_runner(__opts__, f"metalk8s_expand.{function}", arguments))
