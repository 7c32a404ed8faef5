"""A new name for the host or the address of an existing Node: renamed, reinstalled or cloned."""

import pytest

from tests.simulation import library
from tests.simulation.cluster import PREFIX, SPARE_ADDRESS, STANDALONE
from tests.simulation.examples import ROLE_PREFIX, create_cluster
from tests.simulation.machines import KUBELET, Machine

REMOVE, FORCE = f"{PREFIX}remove_node w-1", "remove_node w-1 force=True"
UUID = "4c4c4544-0042-3510-8054-b4c04f393232"


@pytest.fixture
def cluster(tmp_path):
    """Return a cluster with the Ready Node w-1, whose address is declared for the node w-9."""
    cluster = create_cluster(tmp_path, STANDALONE, ["w-1"])
    cluster.node("w-1")["status"]["nodeInfo"]["systemUUID"] = UUID
    cluster.machine("w-1").host_facts = {"hostname": "w-1", "product_uuid": UUID}
    cluster.declare_like("w-1", "w-9")
    return cluster


def list_errors(cluster):
    return [each for each in cluster.call("preflight")["findings"] if each["severity"] == "error"]


def read_refusal(cluster, *nodes):
    plan = cluster.plan(*nodes)
    [worker] = plan["workers"]
    assert (plan["retcode"], worker["steps"]) == (5, [])
    return worker["refused"]


def declare_copy(cluster, uuid):
    """Declare w-9 on a machine at another address that has the disk of w-1."""
    copy = cluster.machines[SPARE_ADDRESS] = Machine(
        SPARE_ADDRESS, cluster.machine("w-1").machine_id
    )
    copy.name, copy.installed = "w-1", {KUBELET}
    copy.host_facts = {"hostname": "w-1", "product_uuid": uuid}
    cluster.declare_like("w-9", "w-9", address=SPARE_ADDRESS)


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize(
    "facts", [{}, {"minion_id": None}, {"machine_id": "f" * 32}, {"hostname": "w-9"}]
)
def test_renamed_node_has_one_finding(cluster, facts, is_stopped):
    cluster.machine("w-1").host_facts |= facts
    if is_stopped:
        cluster.stop_kubelet("w-1")

    with library.restore("CHECKS"):
        [finding] = cluster.call("preflight")["findings"]

    assert (finding["check"], finding["severity"]) == ("stale-node", "error")
    for advice in (finding["remedy"], read_refusal(cluster)):
        assert (REMOVE in advice, FORCE in advice) == (True, False)


@pytest.mark.parametrize("nodes", [(), ("w-9",)])
def test_plan_needs_no_host_for_a_ready_node(cluster, nodes):
    cluster.machine("w-1").ssh_failure = "time-out"

    assert REMOVE in read_refusal(cluster, *nodes)
    assert (cluster.expand(*nodes)["retcode"], cluster.changes) == (5, [])


def test_registering_the_new_name_does_not_hide_the_conflict(cluster):
    cluster.run("register w-9")

    assert REMOVE in read_refusal(cluster)


def test_skipped_checks_do_not_hide_it(cluster):
    cluster.pillar["preflight"] = {"skip": ["address", "stale-node"]}

    [finding] = cluster.plan(preflight=True)["preflight"]["findings"]

    assert REMOVE in finding["remedy"]


def test_node_that_has_moved_is_recognized_by_its_hardware(cluster):
    cluster.power_off("w-1")
    declare_copy(cluster, UUID)

    [finding] = list_errors(cluster)

    assert finding["check"] == "stale-node"
    assert "as w-1 again" in str(finding), "remove_node needs its new address"


@pytest.mark.parametrize(("uuid", "is_stopped"), [(UUID, False), ("other", True)])
def test_clone_keeps_its_findings(cluster, uuid, is_stopped):
    declare_copy(cluster, uuid)
    if is_stopped:
        cluster.stop_kubelet("w-1")

    findings = list_errors(cluster)

    assert {"machine-id", "leftovers"} <= {finding["check"] for finding in findings}
    assert not any(REMOVE in finding["remedy"] for finding in findings)
    assert cluster.plan()["retcode"] == 0


@pytest.mark.parametrize(("machine_id", "hostname"), [(None, "w-9"), ("new", "w-9"), (None, "w-1")])
def test_reinstalled_host_needs_a_forced_removal(cluster, machine_id, hostname):
    cluster.reinstall("w-1", machine_id)
    cluster.machine("w-1").host_facts = {"hostname": hostname, "product_uuid": UUID}

    with library.restore("CHECKS"):
        [finding] = list_errors(cluster)

    assert (finding["check"], FORCE in finding["remedy"]) == ("address", True)
    assert FORCE in read_refusal(cluster)


def test_plan_offers_both_removals_if_the_host_is_unreachable(cluster):
    cluster.power_off("w-1")

    refusal = read_refusal(cluster)

    assert (refusal.count(REMOVE), FORCE in refusal) == (2, True)


def test_blank_host_at_the_address_of_a_ready_node_is_not_its_replacement(cluster):
    cluster.misdirect_ssh(cluster.machine("w-1"))
    address = cluster.addresses["w-1"]
    cluster.ssh.impostors[address].address = address

    findings = list_errors(cluster)

    assert "address" in {finding["check"] for finding in findings}
    assert not any(FORCE in finding["remedy"] for finding in findings)


def test_removal_of_the_bootstrap_node_is_never_advised(cluster):
    cluster.node("w-1")["metadata"]["labels"][ROLE_PREFIX + "bootstrap"] = ""

    [finding] = list_errors(cluster)

    assert REMOVE not in finding["remedy"] + read_refusal(cluster)


def test_terminating_old_node_is_named_with_its_finalizer(cluster):
    cluster.reinstall("w-1")
    metadata = cluster.node("w-1")["metadata"]
    metadata.update(deletionTimestamp="2026-01-01T00:00:00Z", finalizers=["example.com/hold"])

    [finding] = list_errors(cluster)

    assert "example.com/hold" in finding["remedy"]
    assert "example.com/hold" in read_refusal(cluster)
