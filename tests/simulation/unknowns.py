"""Nothing irreversible rests on an unknown.

In these situations, something is wrong that the library cannot see directly. Each action is judged
by what is really the case.
"""

from __future__ import annotations

from functools import partial

from metalk8s_expand.cluster.nodes import cordon, roles
from tests.simulation.machines import MASTER_KEY

FOREIGN_HOST = "although its host belongs to another Salt master"
UNPROVEN_VOTER = "although the quorum will depend on a member that has never run"
SLOW_QUORUM = "although the quorum then depends on a slow voter"
STARTS_NO_PODS = "although only this node starts no Pods"

START_FAULTS = ("image", "slow-pull", "tools", "sandbox", "runtime", "full")
# What a host cannot report if a mount hangs.
OWNERSHIP_FACTS = ("leftovers", "minion_id", "minion_key", "master_key")


def find_hazards(cluster, action, name):
    if action in ("preparation started", "deployment started"):
        entry = cluster.pillar["nodes"].get(name) or {}
        machine = cluster.machines.get(entry.get("address"))
        if machine and machine.facts.get("master_key", MASTER_KEY) != MASTER_KEY:
            yield FOREIGN_HOST
    if action == "deployment started" and _adds_second_voter(cluster, name):
        yield UNPROVEN_VOTER
    if action in ("api server stopped", "deployment started") and _needs_slow_voter(cluster, name):
        yield SLOW_QUORUM
    if action == "cordon changed" and not cordon.is_cordoned(cluster.node(name)):
        faults = cluster.kube.pod_network.faults
        if faults.keys() == {name} and faults[name] in START_FAULTS:
            yield STARTS_NO_PODS


def _adds_second_voter(cluster, name):
    """MetalK8s adds a voter unless the node has a member. The operator may have asked for that."""
    if not cluster.is_metalk8s or cluster.pillar.get("adjust_deployment") is False:
        return False
    is_etcd = roles.has_role(cluster.kube.nodes_by_name.get(name, {}), roles.ETCD)
    return is_etcd and len(cluster.etcd.listed) == 1 and name != "boot"


def _needs_slow_voter(cluster, name):
    etcd = cluster.etcd
    member = etcd.find(cluster.addresses.get(name))
    if member not in etcd.voters or member.is_slow or not etcd.is_up(member):
        return False
    others = [voter for voter in etcd.voters if voter is not member]
    fast = [voter for voter in others if etcd.is_up(voter) and not voter.is_slow]
    return etcd.is_majority_up(others) and 2 * len(fast) <= len(others)


def rests_on_no_unknown(cluster, outcome):
    kinds = {FOREIGN_HOST, UNPROVEN_VOTER, SLOW_QUORUM}
    if outcome.keywords.get("probe") is not False:
        kinds.add(STARTS_NO_PODS)
    yield from (str(each) for each in outcome.incidents if each.kind in kinds)


def repair(cluster):
    for machine in cluster.machines.values():
        if machine.unknown_facts and machine.facts:
            machine.wipe()
        machine.unknown_facts = ()
    for member in cluster.etcd.listed.values():
        member.is_slow = False


def add_worker_that_cannot_pull_images(cluster):
    cluster.declare("w-2")
    cluster.kube.pod_network.faults["w-2"] = "image"
    return "expand"


def add_foreign_host_with_a_hung_mount(cluster):
    cluster.declare("w-2")
    machine = cluster.machine("w-2")
    machine.install_minion("w-2")
    machine.facts["master_key"] = "another master's key"
    machine.unknown_facts = OWNERSHIP_FACTS
    return "expand"


def remove_two_masters_of_which_one_is_slow(cluster):
    cluster.member("cp-2").is_slow = True
    return "remove_node cp-1,cp-2"


def redeploy_master_that_reboots(cluster):
    # Unlike a closure, a partial follows the cluster into its copies.
    cluster.when(partial(_is_deploying, cluster), partial(cluster.power_on, "cp-1"))
    return "expand cp-1 redeploy=True"


def _is_deploying(cluster):
    return any(job.started + 3 < cluster.clock.time for job in cluster.deployments)


def add_second_master_with_an_unfamiliar_state(cluster):
    assert cluster.remove("cp-1,cp-2")["ok"]
    del cluster.pillar["nodes"]["cp-2"]
    cluster.master.edit_sls("metalk8s.orchestrate.register_etcd", "member_present", "voter_present")
    return "expand cp-1"


SITUATIONS = {
    each.__name__: each
    for each in (
        add_worker_that_cannot_pull_images,
        add_foreign_host_with_a_hung_mount,
        remove_two_masters_of_which_one_is_slow,
        redeploy_master_that_reboots,
    )
}
REFUSALS = {
    "add_second_master_with_an_unfamiliar_state": add_second_master_with_an_unfamiliar_state
}
