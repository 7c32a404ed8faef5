"""Clear what an earlier attempt or release has left on a host, and would break its deployment."""

from __future__ import annotations

import json
from collections.abc import Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.learner import GUARD_HINT, LOG_LOCATION
from metalk8s_expand.cluster.etcd.members import find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.errors import DeployError, QuorumError
from metalk8s_expand.platform.messages import Command, Hint, build_command, to_notice
from metalk8s_expand.platform.parsing.schema import Schema
from metalk8s_expand.platform.remote import clear_etcd, reset_host
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import RunContext

# The time limit for all waits of ``reset_host``. A background upgrade of Salt may take half of it.
MAX_WAIT_S = 240
SALT_TIMEOUT_S = MAX_WAIT_S + reset_host.SERVICE_STOP_TIMEOUT_S + reset_host.COMMAND_TIMEOUT_S

ETCD_TIMEOUT_S = clear_etcd.STOP_TIMEOUT_S + clear_etcd.COMMAND_TIMEOUT_S + 15.0
ETCD_SCHEMA: Schema = {"changes": [str], "error": str, "is_other_member?": bool}
ETCD_PATHS = ("/etc/kubernetes/manifests", clear_etcd.DATA_DIRECTORY)


def clear_salt(run: RunContext, settings: Settings, node: NodeSpec) -> None:
    """Run the mode ``clear`` of ``reset_host`` over SSH. Raise DeployError if that fails."""
    request = {
        "mode": "clear",
        "node": node.name,
        "seconds": MAX_WAIT_S,
        "keeps_os_grains": releases.ROCKY_GRAINS.exists(run.cluster.files.has_sls, node.version),
    }
    [target] = roster.build_ssh_targets([node], roster.build_settings(run.cluster.opts, settings))
    ssh = run.cluster.ssh()
    run.lock.check()
    with run.keep_alive():
        result = ssh.run_script(target, reset_host, json.dumps(request), SALT_TIMEOUT_S)
    response = result.require({"failed": [str], "refused": str})
    if failure := response["refused"] or "; ".join(response["failed"]):
        raise DeployError(
            "cannot clear what Salt has left on the host",
            code="salt-leftovers-not-cleared",
            node=node.name,
            problems=[to_notice(sanitize(failure))],
            hint="fix that on the host, and run the same command again",
        )


def clear_stale_etcd(
    run: RunContext, settings: Settings, node: NodeSpec, leftovers: Sequence[str] | None
) -> None:
    """Stop the host's etcd and move its data aside over SSH, unless the node has an etcd member.

    That Pod has been crash-looping, so the kubelet would wait up to five minutes to restart it.
    The data of a removed member would keep the new one from starting at all.
    """
    if leftovers is not None and not any(path.startswith(ETCD_PATHS) for path in leftovers):
        return
    etcd = run.cluster.connect_etcd()
    peer_url = format_peer_url(node.address)
    members = etcd.members() if etcd else []
    if find_by_peer_url(members, peer_url) is not None:
        return
    if problems := quorum.find_steady_state_problems(members):
        raise QuorumError(
            "etcd cannot confirm that the node has no member", problems=problems, hint=GUARD_HINT
        )
    [target] = roster.build_ssh_targets([node], roster.build_settings(run.cluster.opts, settings))
    run.lock.check()
    with run.keep_alive():
        result = run.cluster.ssh().run_script(target, clear_etcd, peer_url, ETCD_TIMEOUT_S)
    response = result.require(ETCD_SCHEMA, invalid_code="script-failed")
    error = response["error"]
    changes = ", ".join(response["changes"])
    if error:
        hint = Hint(
            "fix that and run the same command again, or reset the host first: ",
            build_command("remove_node", node.name),
        )
        if response.get("is_other_member"):
            # Do not suggest a reset: that etcd may be a voter that some cluster needs.
            hint = Hint(
                f"check that {node.address} is the control-plane address of the right host; to see"
                " which member runs there, run on the host: ",
                Command(f"grep initial- {clear_etcd.MANIFEST}"),
            )
        raise DeployError(
            f"cannot clear the etcd Pod of an earlier deployment, so no member was added: {error}",
            code="stale-etcd-not-cleared",
            problems=[to_notice(f"already done on the host: {changes}")] if changes else (),
            hint=hint,
            log=LOG_LOCATION,
        )
    if changes:
        run.progress(node.name, "etcd", f"cleared the stale Pod: {sanitize(changes)}")
