"""
Build Node manifests, create Nodes and check SSH access, from Jinja or ``salt.cmd`` on the master.

These are the runner functions of the same names, but they always return data. They read the
master's pillar, so pillar files cannot call them.

Errors, including a call on a minion, are raised as ``CommandExecutionError``.
"""

import inspect

from salt.exceptions import CommandExecutionError

# Every job on every minion loads this file, so the functions import what they need themselves.
# This import has to stay here: Salt puts the synced library on sys.path only while it loads a
# plugin. Once the package is imported, Python finds its submodules without sys.path.
from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "metalk8s_expand"


def __virtual__():
    # Load on minions too, so that a call there gets an explanation instead of "not available".
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


def _ensure_on_master(function):
    if __opts__.get("__role") != "master":
        raise CommandExecutionError(
            f"metalk8s_expand.{function} only works on the Salt master, not on a minion."
            f" On the master, run: salt-run salt.cmd metalk8s_expand.{function} NODE"
        )


def _context():
    from metalk8s_expand.commands.context import CommandContext

    # Selecting an outputter makes commands return data instead of text for a terminal.
    return CommandContext.from_opts({**__opts__, "output": "json"})


def _parse_call(called, /, **kwargs):
    from metalk8s_expand.commands.boundary import drop_salt_kwargs
    from metalk8s_expand.commands.call_arguments import parse_call

    signature = inspect.signature(called)
    read_only = "dry_run" not in signature.parameters
    return parse_call(called.__name__, signature, [], drop_salt_kwargs(kwargs), read_only)


def manifest(node, **kwargs):
    """
    Return the manifest of a node's Kubernetes Node object as a mapping.

    node
        Name of the node.
    kwargs
        The node's settings, if it is not declared: ``profile``, ``address``, ``ssh``, …

    CLI Example:

    .. code-block:: bash

        salt-run salt.cmd metalk8s_expand.manifest worker-1

    In an orchestration:

    .. code-block:: jinja

        {% set labels = salt["metalk8s_expand.manifest"]("worker-1").metadata.labels %}
    """
    _ensure_on_master("manifest")
    from metalk8s_expand.cluster.config.arguments import parse_node_name
    from metalk8s_expand.commands import register as commands
    from metalk8s_expand.commands.boundary import module_boundary

    with module_boundary():
        arguments = _parse_call(manifest, node=node, **kwargs)
        name = parse_node_name(arguments.pop("node"))
        return commands.build_node_manifest(_context(), name, arguments)


def register(node, dry_run=False, **kwargs):
    """
    Create a node's Node object, cordoned, or patch the fields that differ from its declaration.

    Returns ``node`` and ``changes``, which is empty if the Node is up to date.

    Salt renders Jinja even with ``test=True``. To respect that in an orchestration, pass
    ``dry_run=opts.get("test") or False``.

    node
        Name of the node.
    dry_run
        Return the changes without making them. The argument ``test=True`` does the same.
    kwargs
        The node's settings, if it is not declared: ``profile``, ``address``, ``ssh``, …

    CLI Example:

    .. code-block:: bash

        salt-run salt.cmd metalk8s_expand.register worker-1 dry_run=True
    """
    _ensure_on_master("register")
    from metalk8s_expand.cluster.config.arguments import parse_node_name
    from metalk8s_expand.commands import register as commands
    from metalk8s_expand.commands.boundary import module_boundary

    with module_boundary():
        arguments = _parse_call(register, node=node, dry_run=dry_run, **kwargs)
        name = parse_node_name(arguments.pop("node"))
        dry_run = arguments.pop("dry_run")
        return commands.register(_context(), name, arguments, dry_run)


def check_ssh(nodes="<default>", profiles="<default>"):
    """
    Check, in parallel, that salt-ssh can use the hosts of the nodes that the declaration lists.

    Returns ``reached`` and ``unreachable`` (both by node), ``warnings`` and ``retcode``. An
    unreachable host sets ``retcode`` to 4 instead of raising, so that a template can react to it.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all declared nodes.
    profiles
        Select only nodes with these profiles, as a list or comma-separated.

    CLI Example:

    .. code-block:: bash

        salt-run salt.cmd metalk8s_expand.check_ssh 'worker-*'
    """
    _ensure_on_master("check_ssh")
    from metalk8s_expand.commands import preflight as commands
    from metalk8s_expand.commands.boundary import module_boundary

    with module_boundary():
        arguments = _parse_call(check_ssh, nodes=nodes, profiles=profiles)
        result = commands.check_ssh(_context(), arguments.get("nodes"), arguments.get("profiles"))
    __context__["retcode"] = result["retcode"]
    return result
