"""Reset or inspect the host of a node with one self-contained script in one SSH call."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt.master import read_master_key
from metalk8s_expand.clients.ssh.command import build_no_output_error, run_script
from metalk8s_expand.clients.ssh.target import Target
from metalk8s_expand.cluster import roster
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config import cluster_values
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.config.sources import read_cluster_configuration
from metalk8s_expand.errors import (
    ConflictError,
    DeployError,
    ExpandError,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.parsing.schema import Schema, find_schema_error
from metalk8s_expand.preflight.ssh import check_ssh
from metalk8s_expand.remote import host_facts, reset_host
from metalk8s_expand.removal.inventory import HostInventory
from metalk8s_expand.sanitize import sanitize_json

log = logging.getLogger(__name__)


LOOK = "look"
WITHDRAW = "withdraw"
RETIRE = "retire"
# A kubelet may need time to end an API server, and a disk to delete an etcd.
SECONDS: Mapping[str, float] = {LOOK: 15.0, WITHDRAW: 90.0, RETIRE: 240.0}
# The shape of the answers.
CHANGED: Schema = {"changes": [str], "left": [str], "failed": [str], "refused": str}
ANSWERS: Mapping[str, Schema] = {
    LOOK: {
        "machine_id": str,
        "names": [str],
        "master_key": str,
        "authority": bool,
        "api_server": bool,
        "services": [str],
        "traces": [str],
        "containers": int,
    },
    WITHDRAW: CHANGED,
    RETIRE: CHANGED,
}
# These failures do not show that any machine is running at the host's address. A proxy that cannot
# reach the host reports ssh-failed, and the last two occur before a connection is attempted.
NO_SIGN_OF_LIFE = (
    "no-route",
    "time-out",
    "name-does-not-resolve",
    "ssh-failed",
    "openssh-missing",
    "options-refused",
)


def build_target(world: ClusterContext, settings: Settings, node: NodeSpec) -> Target:
    return roster.build_ssh_targets([node], roster.build_access(world.opts, settings))[0]


def inspect_host(world: ClusterContext, settings: Settings, node: NodeSpec | None) -> HostInventory:
    """Return the inventory of the host, or why it is unknown."""
    if node is None:
        return HostInventory(silence="neither the pillar nor a Node has its address")
    try:
        return HostInventory(run_action(world, settings, node, LOOK))
    except UnreachableError as error:
        return HostInventory(
            silence=error.message,
            hint=error.hint or "",
            answers=error.cause not in NO_SIGN_OF_LIFE,
            has_new_host_key=error.cause == "host-key-changed",
        )


def run_action(
    world: ClusterContext, settings: Settings, node: NodeSpec, mode: str, epoch: int | None = None
) -> dict[str, Any]:
    """Run the script once. Raises UnreachableError when there is no answer."""
    seconds = SECONDS[mode]
    key = read_master_key(world.opts)
    request = {
        "mode": mode,
        "node": node.name,
        "epoch": epoch,
        "master_key": key,
        "pod_networks": _pod_networks(world, settings) if mode == RETIRE else [],
        "seconds": seconds,
    }
    source = Path(reset_host.__file__).read_text(encoding="utf-8")
    timeout = settings.ssh_timeout + seconds + 30
    host = build_target(world, settings, node)
    answer = run_script(host, source, json.dumps(request), timeout)
    marked = host_facts.answer(answer.stdout, reset_host.MARK)  # type: ignore[no-untyped-call]
    result: dict[str, Any] | None = marked
    if result is None:
        # The cause and the remedy are those of every other command that uses SSH.
        checked = check_ssh([host], settings.ssh_timeout)[host.name]
        if isinstance(checked, ExpandError):
            raise checked
        hint = (
            "find out why with: salt-run metalk8s_expand.check_ssh; then run the same command again"
        )
        what = f"the host gave no answer to {mode}, its command"
        raise build_no_output_error(node.name, what, answer, hint)
    if problem := find_schema_error(result, ANSWERS[mode], "its answer"):
        raise UnreachableError(
            f"the answer of the host to {mode} cannot be used: {problem}",
            node=node.name,
            hint="log in by hand, and find the program that replaces python3 or its output",
        )
    # A key has several lines; the rest is shown to the operator.
    return {
        key: value if key == "master_key" else sanitize_json(value) for key, value in result.items()
    }


def _pod_networks(world: ClusterContext, settings: Settings) -> list[str]:
    """Return the network of all Pods, as far as it is known.

    It separates the routes to Pods from the host's own. A host with flannel knows it, too.
    """
    if settings.pod_cidr:
        return [settings.pod_cidr]
    try:
        known = read_cluster_configuration(world.opts).single(cluster_values.POD)
    except SettingsError as error:
        log.warning("the network of the Pods is unknown: %s", error)
        return []
    return [known] if known else []


def apply_action(
    world: ClusterContext, settings: Settings, node: NodeSpec, mode: str, epoch: int | None
) -> tuple[list[str], list[str]]:
    """Return what was changed, and what was left on purpose.

    Raises when the host refuses, or could not do all of it.
    """
    try:
        result = run_action(world, settings, node, mode, epoch)
    except ExpandError as error:
        error.hint = f"make the host reachable and run the same command again; {error.hint}"
        raise
    if result["refused"]:
        raise ConflictError(
            f"the host refuses to {mode}: {result['refused']}",
            node=node.name,
            hint="check that host; nothing was changed there",
        )
    if result["failed"]:
        raise DeployError(
            f"the host could not {mode} everything",
            node=node.name,
            problems=result["failed"],
            hint=(
                "fix it on the host and run the same command again, which skips what is done; if"
                " the host is beyond repair, switch it off and use force=True"
            ),
        )
    return list(result["changes"]), list(result["left"])
