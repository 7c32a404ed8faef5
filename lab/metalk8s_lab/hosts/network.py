"""Manage the lab's network: a namespace with a bridge for each plane, and no uplink.

The network of the machine is never changed.
"""

from __future__ import annotations

from pathlib import Path

from metalk8s_lab.command import run, succeeds
from metalk8s_lab.topology import BRIDGE, NAMESPACE, WORKLOAD_BRIDGE, list_gateways

NAMESPACE_FILE = Path("/run/netns") / NAMESPACE
# The prefix that runs a command in the lab's network namespace. `ip netns exec` would also remount
# /sys, which breaks systemd-nspawn.
ENTER = ["nsenter", f"--net={NAMESPACE_FILE}"]


def exists() -> bool:
    """Return whether the lab's network namespace exists and has its bridge.

    Checking for its file in /run/netns is not enough, because a crash can leave the file behind.
    """
    return NAMESPACE_FILE.exists() and succeeds([*ENTER, "ip", "link", "show", BRIDGE])


def create(family: str) -> None:
    """Create the lab's network namespace and its bridges, unless they exist.

    ``family`` is "ipv4", "ipv6" or "dual", and determines the bridge's addresses.
    """
    if exists():
        return
    delete()
    run(["ip", "netns", "add", NAMESPACE])
    run([*ENTER, "ip", "link", "set", "lo", "up"])
    for bridge in (WORKLOAD_BRIDGE, BRIDGE):
        run([*ENTER, "ip", "link", "add", bridge, "up", "type", "bridge", "forward_delay", "0"])
    for address, length in list_gateways(family):
        run([*ENTER, "ip", "address", "add", f"{address}/{length}", "dev", BRIDGE])


def name_workload_link(host: str) -> str:
    return f"vw-{host}"


def attach_to_workload_plane(host: str) -> None:
    """Connect the second interface of a running host. systemd-nspawn supports only one bridge."""
    run([*ENTER, "ip", "link", "set", name_workload_link(host), "master", WORKLOAD_BRIDGE, "up"])


def remove_interfaces(host: str) -> None:
    """Remove the network interfaces of a stopped host.

    The kernel would remove them only after a delay, during which the host cannot start again.
    """
    if exists():
        for link in (f"vb-{host}", name_workload_link(host)):
            succeeds([*ENTER, "ip", "link", "delete", link])  # It may not exist.


def delete() -> None:
    """Remove the namespace and its bridges, or the empty namespace file left by a crash."""
    if NAMESPACE_FILE.exists() and not succeeds(["ip", "netns", "delete", NAMESPACE]):
        NAMESPACE_FILE.unlink(missing_ok=True)
