"""Remove a stale Pod network from a host that is joining.

This is not sent over SSH: ``deployments/standalone/host/kubelet.py`` imports it on the minion.
"""

import ipaddress
import os
import re

from metalk8s_expand.platform.remote.reset.host import (
    format_count,
    kill_all,
    read_inode,
    read_network_namespace,
)
from metalk8s_expand.platform.remote.reset.inspection import read_addresses
from metalk8s_expand.platform.remote.reset.network import (
    BRIDGE,
    INTERFACES,
    has_interface,
    read_pod_networks,
    remove_interface,
    remove_iptables_rules,
    remove_pod_network,
    remove_tunnel_addresses,
)
from metalk8s_expand.platform.remote.reset.paths import FLANNEL_SUBNET_FILE, NETNS_PATTERN
from metalk8s_expand.platform.remote.reset.services import is_running_or_enabled

FLANNEL_PROGRAM = "flanneld"


def find_stale_interfaces(host, pod_cidr):
    """Return the Pod network interfaces that an earlier Node or cluster has left on this host.

    ``pod_cidr`` is this node's Pod network, or empty if it is unknown. Without a kubelet, all Pod
    network interfaces are stale. With one, only the bridge's addresses can reveal a stale network:
    the Node was deleted, and was given a new Pod CIDR when it registered again.
    """
    interfaces = [name for name in INTERFACES if has_interface(host, name)]
    if not is_running_or_enabled(host, "kubelet"):
        return interfaces
    if not pod_cidr or BRIDGE not in interfaces:
        return []
    network = ipaddress.ip_network(pod_cidr)
    if all(address in network for address in read_addresses(host, "dev", BRIDGE)):
        return []
    return [BRIDGE]


def remove_stale_network(host, pod_cidr):
    """Remove the Pod network that an earlier Node or cluster has left in the kernel.

    Without a kubelet, its interfaces, routes and firewall rules are removed. With a kubelet, the
    Pods are restarted if their bridge has an address outside ``pod_cidr``, the node's current CIDR.
    """
    if not is_running_or_enabled(host, "kubelet"):
        networks = read_pod_networks(host)
        remove_pod_network(host, networks)
        remove_tunnel_addresses(host, networks)
        remove_iptables_rules(host)
    elif find_stale_interfaces(host, pod_cidr):
        restart_pods(host)


def read_flannel_address(host):
    """Return this host's address in the subnet that flannel has set up, or None."""
    subnet_file = host.read(FLANNEL_SUBNET_FILE)
    subnet = re.search(r"^FLANNEL_(?:IPV6_)?SUBNET=([^/\s]+)", subnet_file, re.M)
    return ipaddress.ip_address(subnet.group(1)) if subnet else None


def restart_flannel(host):
    """Kill flannel, so that it restarts and registers with this host's current Node."""

    def is_flannel_process(cgroups, command_line):
        return "kubepods" in cgroups and FLANNEL_PROGRAM in command_line

    # No Pod starts without this file, which the restarted flannel writes again.
    os.unlink(host.add_root(FLANNEL_SUBNET_FILE))
    kill_all(host.find_processes(is_flannel_process))
    host.changes.append("restarted flannel, which had registered with an earlier Node")


def restart_pods(host):
    """Delete the CNI bridge and kill its Pods, so that they restart with new addresses.

    Pods on the host network are left running.
    """

    def is_pod_process(cgroups, _command_line):
        return "kubepods" in cgroups

    remove_interface(host, BRIDGE)

    namespace_mounts = [point for point in host.list_mounts() if NETNS_PATTERN.fullmatch(point)]
    pod_namespaces = {read_inode(host.add_root(point)) for point in namespace_mounts}
    pod_pids = host.find_processes(is_pod_process)
    pids = [pid for pid in pod_pids if read_network_namespace(host, pid) in pod_namespaces]
    kill_all(pids)
    count = format_count(len(pids), "process", "processes")
    host.changes.append(f"killed {count} of Pods with addresses in that network")
