"""Inspect or reset a node's host by running ``remote/reset_host.py`` in a single SSH call.

To reset a host is to stop the cluster's services on it and wipe their files.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from functools import partial
from typing import TypedDict, cast

from metalk8s_expand.cluster.config import cluster_values
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.config.sources import read_cluster_configuration
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import roster, unverified_hosts
from metalk8s_expand.cluster.hosts.verdict import HostInventory, HostReport
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.ssh import check_ssh
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeployError,
    ExpandError,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import Hint, join_hints, load_hint, to_notice
from metalk8s_expand.platform.parsing.schema import derive_schema
from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.platform.salt.master import read_master_key
from metalk8s_expand.platform.sanitize import sanitize, sanitize_json
from metalk8s_expand.platform.ssh.process import run_on_all
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)

# The modes of the script. The first one changes nothing.
INSPECT = "look"
STOP_API_SERVER = "stop_api_server"
RESET = "reset"

# The kubelet may be slow to stop an API server, and a disk may be slow to delete etcd's data.
SCRIPT_TIMEOUTS_S: Mapping[str, float] = {INSPECT: 15.0, STOP_API_SERVER: 90.0, RESET: 240.0}
# How much longer than the connection and script timeouts the whole SSH call may take.
SSH_MARGIN_S = 30

# These SSH failures do not prove that any machine is running at the host's address. A proxy that
# cannot reach the host reports ssh-failed, and the last two occur before a connection is attempted.
NO_RESPONSE_CAUSES = (
    "no-route",
    "time-out",
    "name-does-not-resolve",
    "ssh-failed",
    "openssh-missing",
    "options-refused",
)


class _OptionalInspection(TypedDict, total=False):
    uid: int
    addresses: list[str]
    read_only: list[str]
    servers: list[str]
    identity: str
    salt_ssh: list[str]
    kept: list[str]
    shared_links: list[str]


class InspectionResponse(_OptionalInspection):
    """What the script prints after an inspection. ``HostReport`` explains the fields."""

    machine_id: str
    names: list[str]
    master_key: str
    authority: bool
    api_server: bool
    services: list[str]
    traces: list[str]
    containers: int


class _OptionalChange(TypedDict, total=False):
    # The commands that ``left`` suggests.
    commands: list[str]


class ChangeResponse(_OptionalChange):
    """What the script prints after a request to change the host."""

    changes: list[str]
    # What the script deliberately left in place.
    left: list[str]
    # What the script tried to do but could not.
    failed: list[str]
    # Why the script rejected the request; empty if it accepted it.
    refused: str


_INSPECTION_SCHEMA = derive_schema(InspectionResponse)
_CHANGE_SCHEMA = derive_schema(ChangeResponse)
# Completes the sentence "the host could not ...".
_ACTIONS = {STOP_API_SERVER: "stop its API server", RESET: "complete the reset"}


def build_target(cluster: ClusterContext, settings: Settings, node: NodeSpec) -> Target:
    return roster.build_ssh_targets([node], roster.build_settings(cluster.opts, settings))[0]


def inspect_hosts(
    cluster: ClusterContext, settings: Settings, contacts: Mapping[str, NodeSpec | None]
) -> dict[str, HostInventory]:
    """Inspect the hosts of the named minions, each of which may vouch for an unknown host key."""
    hosts = _inspect_concurrently(cluster, settings, contacts)
    logins = {name: (contact, hosts[name].cause) for name, contact in contacts.items() if contact}
    vouched = {
        name: contacts[name] for name in sorted(unverified_hosts.learn(cluster, settings, logins))
    }
    return hosts | _inspect_concurrently(cluster, settings, vouched)


def _inspect_concurrently(
    cluster: ClusterContext, settings: Settings, contacts: Mapping[str, NodeSpec | None]
) -> dict[str, HostInventory]:
    inspect = partial(inspect_host, cluster, settings)
    results = run_on_all([contact for contact in contacts.values() if contact], inspect)
    hosts = {}
    for name, contact in contacts.items():
        result = results[contact.name] if contact else inspect(None)
        if isinstance(result, UnreachableError):
            # An unexpected error is no evidence that the host is off.
            result = HostInventory(failure=result.message, hint=result.hint, responds=True)
        hosts[name] = result
    return hosts


def inspect_host(
    cluster: ClusterContext, settings: Settings, node: NodeSpec | None
) -> HostInventory:
    """A failed login or an unknown address is described in the result, and not raised."""
    if node is None:
        return HostInventory(failure="neither the declaration nor a Node has its address")
    try:
        response = run_action(cluster, settings, node, INSPECT)
    except UnreachableError as error:
        log.debug("cannot inspect the host of %s: cause %s", sanitize(node.name), error.cause)
        return HostInventory(
            failure=error.message,
            hint=error.hint,
            responds=error.cause not in NO_RESPONSE_CAUSES,
            cause=error.cause,
        )
    return HostInventory(_parse_report(cast("InspectionResponse", response)))


def _parse_report(response: InspectionResponse) -> HostReport:
    return HostReport(
        machine_id=response.get("machine_id", ""),
        names=tuple(response.get("names", ())),
        master_key=response.get("master_key", ""),
        has_ca_key=response.get("authority", False),
        has_api_server=response.get("api_server", False),
        services=tuple(response.get("services", ())),
        cluster_paths=tuple(response.get("traces", ())),
        container_count=response.get("containers", 0),
        servers=tuple(response.get("servers", ())),
        identity=response.get("identity", ""),
        salt_ssh_paths=tuple(response.get("salt_ssh", ())),
        kept=tuple(response.get("kept", ())),
        shared_links=tuple(response.get("shared_links", ())),
        addresses=tuple(response.get("addresses", ())),
        uid=response.get("uid", 0),
        read_only_paths=tuple(response.get("read_only", ())),
    )


def apply_action(
    cluster: ClusterContext,
    settings: Settings,
    node: NodeSpec,
    mode: str,
    epoch: int | None,
    identity: str = "",
) -> tuple[list[str], list[Hint]]:
    """Return what was changed on the host, and what was deliberately left in place.

    The host rejects the request if it has seen a later ``epoch`` of the lock, or if it no longer
    has the ``identity`` from its inspection.
    """
    try:
        result = run_action(cluster, settings, node, mode, epoch, identity)
    except UnreachableError as error:
        raise UnreachableError(
            Hint(f"cannot {_ACTIONS[mode]}: ", error.headline),
            code=error.code,
            node=node.name,
            problems=error.problems,
            hint=join_hints(["make the host reachable and run the same command again", error.hint]),
            log=error.log,
            retry=error.retry,
            cause=error.cause,
        ) from error
    response = cast("ChangeResponse", result)
    if response["refused"]:
        raise ConflictError(
            f"the host rejected the request to {_ACTIONS[mode]}: {response['refused']}",
            code="host-rejected-request",
            node=node.name,
            hint="check that host; nothing was changed there",
        )
    if response["failed"]:
        raise DeployError(
            f"the host could not {_ACTIONS[mode]}",
            code="host-reset-failed",
            node=node.name,
            problems=[to_notice(failure) for failure in response["failed"]],
            hint=(
                "fix it on the host and run the same command again, which skips what is done; if"
                " the host is beyond repair, switch it off and use force=True"
            ),
        )
    leftovers = [load_hint(text, response.get("commands")) for text in response["left"]]
    return list(response["changes"]), leftovers


def run_action(
    cluster: ClusterContext,
    settings: Settings,
    node: NodeSpec,
    mode: str,
    epoch: int | None = None,
    identity: str = "",
) -> Mapping[str, object]:
    """Return the script's sanitized response. Raise UnreachableError without a valid one."""
    script_timeout_s = SCRIPT_TIMEOUTS_S[mode]
    target = build_target(cluster, settings, node)
    request = {
        "mode": mode,
        "node": node.name,
        "epoch": epoch,
        "identity": identity,
        "master_key": read_master_key(cluster.opts),
        "pod_networks": _read_pod_networks(cluster, settings) if mode == RESET else [],
        "thin_directories": cluster.salt_ssh().list_thin_directories(target.user),
        "seconds": script_timeout_s,
    }
    timeout_s = settings.ssh_timeout + script_timeout_s + SSH_MARGIN_S

    log.debug("running reset_host.py on %s: mode %s, epoch %s", sanitize(node.name), mode, epoch)
    ssh = cluster.ssh()
    result = ssh.run_script(target, reset_host, json.dumps(request), timeout_s)
    if result.response is None:
        # Diagnose the failure like every other command that uses SSH.
        ssh_result = check_ssh(ssh, [target], settings.ssh_timeout)[target.name]
        if isinstance(ssh_result, ExpandError):
            raise ssh_result
        raise result.build_error()

    response = result.require(_INSPECTION_SCHEMA if mode == INSPECT else _CHANGE_SCHEMA)
    # The master's key has several lines and is only compared. The other fields are displayed.
    return {
        field: value if field == "master_key" else sanitize_json(value)
        for field, value in response.items()
    }


def _read_pod_networks(cluster: ClusterContext, settings: Settings) -> list[str]:
    """The script tells the routes to Pods by it. With flannel, it can also read it locally."""
    if settings.pod_cidr:
        return [settings.pod_cidr]
    try:
        # Reading it again would compile the whole pillar for each host.
        configuration = settings.cluster or read_cluster_configuration(cluster.opts)
        pod_cidr = configuration.single(cluster_values.POD)
    except SettingsError as error:
        log.warning("cannot determine the Pod network: %s", error)
        return []
    return [pod_cidr] if pod_cidr else []
