"""The ways in which a node can be replaced, and the check of the outcome."""

from __future__ import annotations

from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from tests.simulation.cluster import SPARE_ADDRESS, Cluster


def create_cluster(directory):
    """Return a cluster of boot, cp-1, cp-2 and w-1."""
    cluster = Cluster(directory)
    cluster.add("cp-1", "cp-2", "w-1")

    cluster.clock.time += 600
    return cluster


@dataclass(frozen=True)
class Scenario:
    old: str
    new: str
    # "live", "off", "reinstalled", or "reimaged", which keeps the machine ID.
    host: str
    moves: bool = False
    profile: str | None = None
    order: str = "remove-first"

    def set_up(self, cluster):
        """Change the hosts and the declaration, and return the command."""
        if self.host == "off":
            cluster.power_off(self.old)
        elif self.host == "reinstalled":
            cluster.reinstall(self.old, "fresh")
        elif self.host == "reimaged":
            cluster.reinstall(self.old, cluster.machine(self.old).machine_id)
        changes = {"address": SPARE_ADDRESS} if self.moves else {}
        if self.profile:
            changes["profile"] = self.profile
        cluster.declare_like(self.old, self.new, **changes)
        new = f" new={self.new}" if self.new != self.old else ""
        force = " force=True" if self.host in ("off", "reinstalled") else ""
        return f"salt-run metalk8s_expand.replace_node {self.old}{new}{force}"

    def check(self, cluster, old_machine):
        """Assert that the cluster is as declared, and that only the old node was wiped."""
        declared = cluster.pillar["nodes"]
        assert set(cluster.kube.nodes_by_name) == {"boot", *declared}
        assert set(cluster.keys.known) == {"boot", *declared}
        node = cluster.node(self.new)
        assert get_internal_ip(node) == declared[self.new]["address"]
        assert not node["spec"].get("unschedulable")
        profile = roles.PROFILES[declared[self.new]["profile"]]
        assert roles.parse_roles(node["metadata"]["labels"]) == profile.roles

        masters = {name for name in declared if declared[name]["profile"] == "control-plane"}
        members = [
            (each.name, cluster.etcd.is_up(each), each.learner)
            for each in cluster.etcd.listed.values()
        ]
        assert sorted(members) == [(name, True, False) for name in sorted({"boot", *masters})]
        servers = {"192.0.2.1", *(declared[name]["address"] for name in masters)}
        assert all(
            set(cluster.machine(name).proxy) == servers for name in cluster.kube.nodes_by_name
        )

        for machine in cluster.machines.values():
            history = ["wiped"] if machine is old_machine and self.host == "live" else []
            if machine is cluster.machine(self.new):
                history.append("installed")
            assert machine.history == history


SCENARIOS = {
    "dead master, new address": Scenario("cp-1", "cp-1", "off", moves=True),
    "dead master, new name and address": Scenario("cp-1", "cp-9", "off", moves=True),
    "reinstalled master": Scenario("cp-1", "cp-1", "reinstalled"),
    "reimaged master": Scenario("cp-1", "cp-1", "reimaged"),
    "reinstalled master, new name": Scenario("cp-1", "cp-9", "reinstalled"),
    "live master, new address": Scenario("cp-1", "cp-1", "live", moves=True),
    "live master, new name": Scenario("cp-1", "cp-9", "live"),
    "live master, new name and address": Scenario("cp-1", "cp-9", "live", True, order="add-first"),
    "master becomes a worker": Scenario("cp-1", "cp-1", "live", profile="worker"),
    "worker becomes a master": Scenario("w-1", "w-1", "live", profile="control-plane"),
    "dead worker, new name and address": Scenario("w-1", "w-9", "off", moves=True),
    "live worker, new name and address": Scenario("w-1", "w-9", "live", True, order="add-first"),
}
