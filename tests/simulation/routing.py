"""The routes between the nodes' Pods: Calico's BGP mesh on MetalK8s, and flannel's otherwise."""

import ipaddress
import json

# BIRD's default for "graceful restart wait".
STARTUP_WAIT_S = 240
CALICO_ADDRESS = "projectcalico.org/IPv4Address"
TUNNEL_ADDRESS = "projectcalico.org/IPv4IPIPTunnelAddr"
FLANNEL = "flannel.alpha.coreos.com/"


class Routing:
    def __init__(self, cluster):
        self._cluster = cluster
        # Sets of names: a pair that has no session, or a single node that has none at all.
        self.blocked = []
        # The machine of each Node on which the network plugin has started.
        self._machines = {}
        # Until when each new node waits for its peers, with no routes to or from it.
        self.waiting = {}
        # Felix takes the routes from the API, so they need no session.
        self.felix_programs_routes = False
        # The address and prefix length of a node on the workload plane, if it has its own.
        self.interfaces = {}
        # The nodes that get no IP-in-IP packets through, which only cross subnets.
        self.without_tunnel = set()

    def start(self, machine, node):
        annotations = node["metadata"].setdefault("annotations", {})
        if not self._cluster.is_metalk8s:
            annotations[f"{FLANNEL}backend-type"] = "host-gw"
            annotations[f"{FLANNEL}public-ip"] = machine.address
        elif CALICO_ADDRESS not in annotations or self._machines.get(machine.name) is not machine:
            annotations[CALICO_ADDRESS] = self._get_interface(machine)
            annotations[TUNNEL_ADDRESS] = f"{_format_block_prefix(machine.address)}.1"
            if not self.felix_programs_routes:
                self.waiting[machine.name] = self._cluster.clock.time + STARTUP_WAIT_S
        self._machines[machine.name] = machine

    def restart(self, name):
        """BIRD waits for its peers after every start."""
        if self._cluster.is_metalk8s and not self.felix_programs_routes:
            self.waiting[name] = self._cluster.clock.time + STARTUP_WAIT_S

    def settle(self):
        """End the waits that are over, and return the names of those nodes."""
        finished = [
            name
            for name, deadline in self.waiting.items()
            if self._cluster.clock.time >= deadline
            or all(self._has_session(name, peer) for peer in self._list_peers(name))
        ]
        for name in finished:
            del self.waiting[name]
        return finished

    def connects(self, name, peer):
        """Return whether the Pods of two nodes reach each other."""
        if not self._has_route(name, peer):
            return False
        interfaces = (self._get_interface(self._machines[each]) for each in (name, peer))
        subnets = (ipaddress.ip_interface(each).network for each in interfaces)
        return self.without_tunnel.isdisjoint((name, peer)) or len(set(subnets)) == 1

    def _get_interface(self, machine):
        return self.interfaces.get(machine.name, f"{machine.address}/24")

    def _has_route(self, name, peer):
        return self._has_session(name, peer) and self.waiting.keys().isdisjoint((name, peer))

    def print_table(self, name):
        """Return the output of ``ip -json route``."""
        routes = [
            {"dst": "default", "gateway": "192.0.2.1", "dev": "eth0"},
            {"type": "blackhole", "dst": "10.233.255.0/26", "protocol": "bird"},
        ]
        for peer in self._list_peers(name):
            if self.felix_programs_routes or self._has_route(name, peer):
                address = self._machines[peer].address
                gateway = self._get_interface(self._machines[peer]).partition("/")[0]
                block = f"{_format_block_prefix(address)}.0/26"
                routes.append({"dst": block, "gateway": gateway, "dev": "eth0", "protocol": "bird"})
        return json.dumps(routes)

    def _list_peers(self, name):
        nodes = self._cluster.kube.nodes_by_name
        return [peer for peer in self._machines if peer != name and "status" in nodes.get(peer, ())]

    def _has_session(self, name, peer):
        # The network Pod outlives its kubelet.
        machine = self._machines.get(peer)
        is_running = bool(machine) and machine.is_on and machine.name == peer
        return is_running and not any(names <= {name, peer} for names in self.blocked)


def _format_block_prefix(address):
    return f"10.233.{address.rpartition('.')[2]}"
