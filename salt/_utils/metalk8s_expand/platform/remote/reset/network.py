"""Remove the cluster's interfaces, routes and firewall rules."""

import contextlib
import ipaddress
import re

from metalk8s_expand.platform.remote.reset.host import EXIT_NOT_FOUND, format_count, truncate_output
from metalk8s_expand.platform.remote.reset.paths import FLANNEL_SUBNET_FILE

# The bridge that Pods are connected to when the cluster uses flannel.
BRIDGE = "cni0"
INTERFACES = (BRIDGE, "flannel.1", "kube-ipvs0", "vxlan.calico", "vxlan-v6.calico")
# The kernel creates this interface for IP-in-IP and never removes it.
IPIP_INTERFACE = "tunl0"
# The iptables chains and rules of Calico and kube-proxy.
CHAIN_PATTERN = re.compile(r"(cali-|KUBE-)")
RULE_PATTERN = re.compile(r'(-j|-g) (cali-|KUBE-)|--comment "?cali:')
# A jump to a chain of the portmap CNI plugin. Podman has such chains too, so this matches the
# names of the cluster's networks.
PORTMAP_RULE_PATTERN = re.compile(r'name: \\?"(?:k8s-pod-network|cbr0)\\?" .*-j (CNI-[\w-]+)')
# iptables-save prints this instead of a table that it cannot parse, and still exits with 0.
SKIPPED_TABLE_PATTERN = re.compile(r"^# Table `(\w+)' (?:is|contains) incompatible", re.M)
# The IP sets of Calico and kube-proxy.
IPSET_PATTERN = re.compile(r"^(?:cali|KUBE-)\S*$", re.M)
# Flags that ``ip route show`` prints but ``ip route delete`` does not accept.
ROUTE_STATES = ("linkdown", "dead", "offload", "trap", "pervasive")
# The nftables tables of kube-proxy, Calico and flannel.
NFT_TABLES = ("kube-proxy", "calico", "calico-arp", "flannel-ipv4", "flannel-ipv6")
# The nftables table of the portmap CNI plugin, which Podman may also use.
NFT_PORTMAP_TABLE = "cni_hostport"


def read_pod_networks(host):
    """Return the cluster's Pod networks, from the request and from flannel's subnet file."""
    cidrs = list(host.request["pod_networks"])
    cidrs += re.findall(r"^FLANNEL_(?:IPV6_)?NETWORK=(\S+)$", host.read(FLANNEL_SUBNET_FILE), re.M)
    networks = []
    for cidr in cidrs:
        with contextlib.suppress(ValueError):
            network = ipaddress.ip_network(cidr, strict=False)
            # A /0 network would include the host's own routes.
            if network.prefixlen and network not in networks:
                networks.append(network)
    return networks


def remove_pod_network(host, networks):
    """Remove the cluster's interfaces, its routes to other nodes' Pods, and its nftables rules."""
    for name in INTERFACES:
        remove_interface(host, name)
    for network in networks:
        remove_routes(host, network)
    tables = host.list_objects("nft", "list", "tables")
    for family, name in re.findall(r"^table (\S+) (\S+)$", tables, re.M):
        if name in NFT_TABLES and host.try_delete("nft", "delete", "table", family, name):
            host.changes.append(f"removed the table {family} {name}")
        if name == NFT_PORTMAP_TABLE:
            remove_host_port_rules(host, family, networks)


def has_interface(host, name):
    return host.exists("/sys/class/net/" + name)


def remove_interface(host, name):
    if has_interface(host, name) and host.try_delete("ip", "link", "delete", name):
        host.changes.append("removed the interface " + name)


def remove_routes(host, network):
    """Remove the routes into a Pod network."""
    routes = list_routes(host, network)
    if not routes:
        return
    batch = "".join(f"route delete {route}\n" for route in routes)
    _, output = host.run("ip", f"-{network.version}", "-force", "-batch", "-", stdin=batch)
    remaining = list_routes(host, network)
    if remaining:
        count = format_count(len(remaining), "route")
        host.failed.append(f"cannot remove {count} to Pods: {truncate_output(output)}")
    if len(remaining) < len(routes):
        host.changes.append(
            f"removed {format_count(len(routes) - len(remaining), 'route')} to Pods"
        )


def list_routes(host, network):
    """Return the routes into a network, in the syntax of ``ip route delete``.

    Routes that the kernel creates for an address are skipped: they belong to interfaces that stay.
    """
    output = host.list_objects(
        "ip", f"-{network.version}", "-oneline", "route", "show", "root", str(network)
    )
    routes = []
    for line in output.splitlines():
        # The next hops of a multipath route follow a backslash.
        route, _, _ = line.partition("\\")
        words = route.split()
        if "kernel" not in words:
            routes.append(" ".join(word for word in words if word not in ROUTE_STATES))
    return routes


def remove_host_port_rules(host, family, networks):
    """Remove the nftables rules that forward host ports to Pods, and their table if unused."""
    output = host.list_objects("nft", "--handle", "list", "table", family, NFT_PORTMAP_TABLE)
    if not output:
        return
    chain = ""
    removed_count = 0
    has_other_rules = False
    for line in output.splitlines():
        words = line.split()
        if words and words[0] == "chain":
            chain = words[1]
        # The plugin adds the container's ID as a comment to each of a container's rules.
        rule = re.search(r" comment .* # handle (\d+)$", line)
        if not rule:
            continue
        handle = rule.group(1)
        if not has_address_in(line, networks):
            has_other_rules = True
        elif host.try_delete(
            "nft", "delete", "rule", family, NFT_PORTMAP_TABLE, chain, "handle", handle
        ):
            removed_count += 1

    table = f"{family} {NFT_PORTMAP_TABLE}"
    if not has_other_rules and host.try_delete("nft", "delete", "table", family, NFT_PORTMAP_TABLE):
        host.changes.append(f"removed the table {table}")
    elif removed_count:
        host.changes.append(f"removed {format_count(removed_count, 'rule')} of the table {table}")


def has_address_in(line, networks):
    """Return whether a line contains an IP address that is in one of these networks."""
    for word in re.findall(r"[0-9a-fA-F:]*:[0-9a-fA-F:]+|\d+\.\d+\.\d+\.\d+", line):
        with contextlib.suppress(ValueError):
            address = ipaddress.ip_address(word)
            if any(address in network for network in networks):
                return True
    return False


def remove_tunnel_addresses(host, networks):
    """Remove the Pod network addresses from Calico's IP-in-IP interface, and bring it down."""
    for network in networks:
        family = f"-{network.version}"
        selector = ("dev", IPIP_INTERFACE, "to", str(network))
        if not host.read_output("ip", "-oneline", family, "address", "show", *selector):
            continue
        if host.try_delete("ip", family, "address", "flush", *selector):
            host.run("ip", "link", "set", IPIP_INTERFACE, "down")
            host.changes.append("removed the addresses of the interface " + IPIP_INTERFACE)


def remove_iptables_rules(host):
    """Remove the cluster's iptables rules and IP sets.

    Rules are deleted one by one, so that all others keep their place and their counters.
    """
    has_sets = False
    for program in ("iptables", "ip6tables"):
        saved_rules = host.list_objects(program + "-save")
        has_sets |= "--match-set cali" in saved_rules
        for table in SKIPPED_TABLE_PATTERN.findall(saved_rules):
            host.left.append(
                f"any rules of the cluster in the table {table}, which {program}-save cannot read;"
                " a reboot removes them"
            )
        deletions, count = build_iptables_deletions(saved_rules.splitlines())
        if not count:
            continue
        batch = "\n".join(deletions) + "\n"
        code, output = host.run(program + "-restore", "--noflush", stdin=batch)
        if code:
            host.failed.append(f"{program} keeps rules of the cluster: {truncate_output(output)}")
        else:
            host.changes.append(f"removed {format_count(count, 'rule')} of {program}")
    if has_sets and host.run("ipset", "version")[0] == EXIT_NOT_FOUND:
        host.left.append(
            "Calico's IP sets, because ipset is not installed; they are harmless, and a reboot"
            " removes them"
        )
    for name in IPSET_PATTERN.findall(host.list_objects("ipset", "list", "-name")):
        if host.try_delete("ipset", "destroy", name):
            host.changes.append("removed the set " + name)


def build_iptables_deletions(saved_rules):
    """Convert the output of iptables-save into input for iptables-restore.

    Return the lines that delete the cluster's rules and chains, and how many of those there are.
    """
    portmap_chains = set()
    for line in saved_rules:
        portmap_chains.update(PORTMAP_RULE_PATTERN.findall(line))

    deletions = []
    count = 0
    # The deleted rules and chains of the current table.
    rules: list[str] = []
    chains: list[str] = []
    for line in saved_rules:
        match = re.match(r"(?::|-A )(\S+)", line)
        chain = match.group(1) if match else ""
        if line.startswith("*"):
            table = line
            rules = []
            chains = []
        elif line == "COMMIT" and (rules or chains):
            flush_chains = [f"-F {name}" for name in chains]
            delete_chains = [f"-X {name}" for name in chains]
            deletions += [table, *rules, *flush_chains, *delete_chains, line]
        elif chain and (CHAIN_PATTERN.match(chain) or chain in portmap_chains):
            # Flushing the chain deletes its rules.
            count += 1
            if line.startswith(":"):
                chains.append(chain)
        elif line.startswith("-A") and is_cluster_rule(line):
            count += 1
            rules.append("-D" + line[len("-A") :])
    return deletions, count


def is_cluster_rule(line):
    """Return whether an iptables rule belongs to the cluster, going by its target or comment."""
    return bool(RULE_PATTERN.search(line) or PORTMAP_RULE_PATTERN.search(line))
