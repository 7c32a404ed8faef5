"""Clear what a failed deployment has left of a node's etcd, before the node gets a new member.

Such a Pod has been crashing for want of a member, so the kubelet waits up to five minutes before
it starts it again. The data of a removed member would keep the new one from starting at all.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.clients.ssh.command import build_no_output_error, run_script
from metalk8s_expand.cluster import roster
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import DeployError, QuorumError
from metalk8s_expand.etcd import learner as etcd_learner
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.learner import GUARD_HINT
from metalk8s_expand.etcd.members import find_by_peer_url
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.remote import clear_etcd
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.sanitize import sanitize

TIMEOUT_S = clear_etcd.STOP_TIMEOUT_S + clear_etcd.COMMAND_TIMEOUT_S + 15.0
PATHS = ("/etc/kubernetes/manifests", clear_etcd.DATA_DIRECTORY)


def may_have_leftovers(facts: Mapping[str, Any]) -> bool:
    """Return whether the host may have an etcd Pod or its data, according to the preflight."""
    leftovers = facts.get("leftovers")
    return leftovers is None or any(path.startswith(PATHS) for path in leftovers)


def clear(run: RunContext, settings: Settings, node: NodeSpec) -> None:
    """Stop the host's etcd and move its data aside, unless the node has an etcd member.

    Raises QuorumError if the guard would refuse the new member, DeployError if the host cannot be
    cleared, and UnreachableError.
    """
    etcd, peer_url = run.cluster.access().etcd, etcd_members.format_peer_url(node.address)
    members = etcd.members() if etcd else []
    if find_by_peer_url(members, peer_url) is not None:
        return
    if problems := quorum.find_add_problems(members, node.name, peer_url):
        raise QuorumError("etcd cannot take a new member", problems=problems, hint=GUARD_HINT)
    [target] = roster.build_ssh_targets([node], roster.build_access(run.cluster.opts, settings))
    run.lock.check()
    with run.lock.renewing(2 * TIMEOUT_S):
        result = run_script(target, inspect.getsource(clear_etcd), peer_url, TIMEOUT_S)
    try:
        response = json.loads(result.stdout.rpartition(clear_etcd.MARK)[2])
        error, changes = response["error"], ", ".join(response["changes"])
    except (ValueError, KeyError, TypeError):
        raise build_no_output_error(
            node.name, "the script that clears its stale etcd Pod", result
        ) from None
    if error:
        raise DeployError(
            f"cannot clear the etcd Pod of an earlier deployment, so no member was added: {error}",
            hint=f"fix that, or reset the host first: {format_command('remove_node', node.name)}",
            log=etcd_learner.LOG,
        )
    if changes:
        run.progress(node.name, "etcd", f"cleared the stale Pod: {sanitize(changes)}")
