"""Find the hosts whose SSH key is neither declared nor known, or is not the expected one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from metalk8s_expand.cluster.config.settings import HOST_KEYS_ACCEPT_NEW, Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.console.names import MAX_FIRST_NAMES, format_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Hint, build_command
from metalk8s_expand.platform.problems import Problem, to_problem

# A hashed name or a wildcard has to be compared with every host. Beyond this many comparisons, the
# warning is not worth its time.
MAX_COMPARISONS = 100_000
# ``host_keys`` only accepts declared nodes.
UNDECLARED_ADVICE = (
    "Pass ssh='{host_key: KEY}', where KEY is the line in one of its /etc/ssh/ssh_host_*_key.pub"
)


def find_warnings(
    opts: Mapping[str, Any], settings: Settings, nodes: Iterable[NodeSpec]
) -> list[Problem]:
    """Return a warning that names the ``nodes`` for which any host key would be accepted."""
    if settings.host_keys != HOST_KEYS_ACCEPT_NEW:
        return []
    shared = roster.build_settings(opts, settings)
    names = _list_unknown(nodes, shared)
    if not names:
        return []
    message = Hint(
        f"nothing verifies the SSH host key of {format_names(names)}: it is not in"
        f" {shared.known_hosts}, and the pillar has host_keys: {HOST_KEYS_ACCEPT_NEW}. ",
        _advise_declaring(names),
    )
    return [to_problem(message)]


def predict_rejections(
    opts: Mapping[str, Any], settings: Settings, nodes: Iterable[NodeSpec], is_declared: bool
) -> list[Problem]:
    """Return a warning that names the ``nodes`` whose login would fail for lack of a host key.

    The login can still succeed if the master's SSH configuration gives the host an alias.
    """
    if settings.host_keys == HOST_KEYS_ACCEPT_NEW:
        return []
    shared = roster.build_settings(opts, settings)
    names = _list_unknown(nodes, shared)
    if not names:
        return []
    message = Hint(
        f"the SSH host key of {format_names(names)} is neither declared nor in"
        f" {shared.known_hosts}, and a run rejects an unknown host. ",
        _advise_declaring(names) if is_declared else UNDECLARED_ADVICE,
    )
    return [Problem("host-key-unknown", message)]


def find_rejected_key(
    cluster: ClusterContext, settings: Settings, node: NodeSpec
) -> UnreachableError | None:
    """Ask OpenSSH again, because salt-ssh drops its error if that comes in the middle of a state.

    An unknown key does not count: the node's minion may have made SSH unnecessary.
    """
    [target] = roster.build_ssh_targets([node], roster.build_settings(cluster.opts, settings))
    try:
        cluster.ssh().run(target, ["true"])
    except UnreachableError as error:
        if error.cause in ("host-key-changed", "host-key-revoked"):
            return error
    return None


def _advise_declaring(names: Sequence[str]) -> Hint:
    selection = [",".join(names)] if len(names) <= MAX_FIRST_NAMES else []
    return Hint(
        "Check the fingerprints, and declare ssh:host_key as shown by: ",
        build_command("host_keys", *selection),
    )


def _list_unknown(nodes: Iterable[NodeSpec], shared: roster.RosterSettings) -> list[str]:
    """Return the names of the nodes whose key is neither declared, known nor vouched for."""
    unlisted = [
        node
        for node in nodes
        if not node.ssh.host_key
        and not shared.known_keys.is_named(node.ssh.host, node.ssh.port)
        and not roster.find_vouched_key(node.name, node.ssh, shared)
    ]
    if not unlisted or len(unlisted) * len(shared.known_keys.patterns) > MAX_COMPARISONS:
        return []
    find_keys = shared.known_keys.find_keys
    return [node.name for node in unlisted if not find_keys(node.ssh.host, node.ssh.port)]
