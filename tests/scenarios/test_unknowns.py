"""Taking over a host, changing a voter, wiping and uncordoning each need positive evidence."""

import mock
import pytest

from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.health.monitor_peers import CONFIG_MAP, PROPAGATION_S
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.operations.pod_test import runner
from metalk8s_expand.operations.pod_test.pods import PODS_PATH
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from tests.fakes.kube import CONFIG_MAPS
from tests.fakes.orchestrations import SUCCESS
from tests.simulation import unknowns
from tests.simulation.cluster import METALK8S
from tests.simulation.library import SimulatedContext
from tests.simulation.machines import KUBELET
from tests.simulation.mistakes import plant
from tests.simulation.operator import ViolationError

pytestmark = pytest.mark.heavy

on_metalk8s = pytest.mark.parametrize("operator", [METALK8S], indirect=True)
MONITORING = CONFIG_MAPS.format(pod_network.MONITOR_NAMESPACE)


@pytest.fixture
def faults(cluster):
    return cluster.kube.pod_network.faults


def is_cordoned(cluster, name):
    return bool(cluster.node(name)["spec"].get("unschedulable"))


def assert_never_uncordoned(cluster, outcome, name):
    assert (outcome.exit_code, is_cordoned(cluster, name)) == (8, True)
    assert "probe-failed" in outcome.codes
    assert name not in cluster.nodes_with("cordon changed")


@on_metalk8s
class TestUncordon:
    @pytest.mark.parametrize("fault", [*unknowns.START_FAULTS, "kubelet"])
    def test_node_that_alone_starts_no_pod_is_held(self, operator, cluster, faults, fault):
        cluster.declare("w-2")
        faults["w-2"] = fault

        assert_never_uncordoned(cluster, operator.run("expand"), "w-2")

        faults.clear()
        assert (operator.run("expand").exit_code, is_cordoned(cluster, "w-2")) == (0, False)

    def test_held_node_can_be_released_untested(self, operator, cluster, faults):
        cluster.declare("w-2")
        faults["w-2"] = "image"
        [command] = [each for each in operator.run("expand").error_advice if "probe=False" in each]

        assert (cluster.run(command)["retcode"], is_cordoned(cluster, "w-2")) == (0, False)

    @pytest.mark.parametrize("fault", ["image", "tools", "policy", "sandbox"])
    def test_obstacle_on_all_nodes_only_warns(self, operator, cluster, faults, fault):
        cluster.declare("w-2")
        faults["*"] = fault

        outcome = operator.run("expand")

        assert (outcome.exit_code, is_cordoned(cluster, "w-2")) == (0, False)
        assert outcome.report["untested"]

    @pytest.mark.parametrize(
        ("others", "own"),
        [
            ({"*": "policy"}, "image"),
            ({"*": "image"}, "sandbox"),
            ({"boot": "full"}, "image"),
            ({"boot": "image"}, "image"),
            ({"cp-1": "sandbox"}, "inbound"),
            ({"boot": "forwarding"}, "inbound"),
        ],
    )
    def test_another_fault_excuses_nothing(self, operator, cluster, faults, others, own):
        cluster.declare("w-2")
        faults.update(others, **{"w-2": own})

        assert_never_uncordoned(cluster, operator.run("expand"), "w-2")

    def test_last_node_of_a_batch_must_get_as_far_as_the_controls(self, operator, cluster, faults):
        cluster.declare("w-2", "w-3", "w-4", "w-5", "w-6")
        faults.update({"*": "policy", "w-6": "image"})

        with mock.patch.object(runner, "MAX_CONCURRENT_TESTS", 1):
            outcome = operator.run("expand")

        assert_never_uncordoned(cluster, outcome, "w-6")
        assert [node["name"] for node in outcome.report["nodes"] if node["error"]] == ["w-6"]

    def test_failed_request_excuses_nothing(self, operator, cluster, faults):
        cluster.declare("w-2")
        faults["w-2"] = "image"
        errors = [UnreachableError("etcdserver: leader changed", retry=True)]

        def fail(request):
            if request.startswith(f"GET {PODS_PATH}/node-") and errors:
                raise errors.pop()

        cluster.kube.fail = fail

        assert_never_uncordoned(cluster, operator.execute("expand"), "w-2")
        assert not errors

    def test_node_that_is_full_of_running_workloads_stays_in_service(self, cluster, faults):
        faults["w-1"] = "full"

        report = cluster.expand("w-1", redeploy=True)

        assert (report["retcode"], is_cordoned(cluster, "w-1")) == (0, False)


class TestTakeover:
    def test_host_whose_owner_is_unknown_is_refused(self, operator, cluster):
        outcome = operator.run(unknowns.add_foreign_host_with_a_hung_mount(cluster))

        assert (outcome.exit_code, outcome.events) == (3, [])
        assert "leftovers" in outcome.codes
        assert cluster.prepare()["retcode"] == 3

        unknowns.repair(cluster)
        assert operator.run(outcome.command).exit_code == 0

    def test_replacement_keeps_the_old_node_for_such_a_host(self, operator, cluster):
        unknowns.add_foreign_host_with_a_hung_mount(cluster)

        outcome = operator.run("replace_node w-1 new=w-2")

        assert (outcome.exit_code, outcome.events) == (3, [])

    def test_operator_can_vouch_for_a_host(self, cluster):
        cluster.declare("w-2")
        cluster.machine("w-2").unknown_facts = unknowns.OWNERSHIP_FACTS
        cluster.pillar["nodes"]["w-2"]["preflight"] = {"skip": ["leftovers"]}

        assert cluster.expand()["retcode"] == 0

    @pytest.mark.parametrize(("programs", "retcode"), [([], 0), ([KUBELET], 3)])
    def test_name_alone_does_not_excuse_a_kubelet(self, cluster, programs, retcode):
        cluster.declare("w-2")
        machine = cluster.machine("w-2")
        machine.install_minion("w-2")
        machine.start(*programs)
        machine.facts["master_key"] = ""

        assert cluster.call("preflight", "w-2")["retcode"] == retcode

    def test_unknown_prediction_blocks_nothing(self, cluster):
        cluster.declare("w-2")
        cluster.machine("w-2").unknown_facts = ("system", "systemd", "ports", "address_conflicts")

        assert cluster.expand()["retcode"] == 0


@on_metalk8s
class TestNewVoter:
    def test_second_member_joins_as_a_voter_only_on_request(self, operator, cluster):
        outcome = operator.run(unknowns.add_second_master_with_an_unfamiliar_state(cluster))

        assert (outcome.exit_code, outcome.events) == (5, [])
        assert "inspection-failed" in outcome.codes

        cluster.pillar["adjust_deployment"] = False
        assert cluster.run(outcome.command)["retcode"] == 0
        assert cluster.nodes_with("voter added") == ["cp-1"]

    def test_invariant_notices_a_missing_refusal(self, operator, cluster):
        command = unknowns.add_second_master_with_an_unfamiliar_state(cluster)
        path = "deployments.metalk8s.adjustments.inspection:plan_adjustments"

        with plant(path, "len(voters) == 1", "False"), pytest.raises(ViolationError) as caught:
            operator.execute(command)
        assert caught.value.rule == "rests_on_no_unknown"

    def test_voter_that_the_quorum_can_do_without_joins(self, cluster):
        cluster.master.edit_sls("metalk8s.orchestrate.register_etcd", "member_present", "other")
        cluster.declare("cp-3")

        assert cluster.expand()["retcode"] == 0


class TestSlowVoter:
    @pytest.fixture(autouse=True, params=["follower", "leader"])
    def _slow_member(self, request, cluster):
        cluster.member("cp-1").is_slow = True
        if request.param == "leader":
            cluster.etcd.led_by = cluster.member("cp-1").id

    def test_health_fails(self, cluster):
        assert cluster.call("health")["healthy"] is False

    @pytest.mark.parametrize("command", ["remove_node cp-2", "expand cp-2 redeploy=True"])
    def test_it_does_not_stand_in_for_another(self, operator, command):
        outcome = operator.run(command)

        assert outcome.codes & {"quorum", "voter-restart-unsafe"}
        assert outcome.events == []

    @pytest.mark.parametrize("command", ["remove_node cp-1", "remove_node w-1", "expand w-2"])
    def test_it_blocks_nothing_else(self, cluster, command):
        cluster.declare("w-2")

        assert cluster.run(command)["retcode"] == 0


class TestRestart:
    def test_deployment_is_not_repeated_once_another_voter_has_died(self, operator, cluster):
        command = unknowns.redeploy_master_that_reboots(cluster)
        cluster.when(lambda: cluster.machine("cp-1").booted_at, lambda: cluster.power_off("cp-2"))

        outcome = operator.execute(command)

        assert "voter-restart-unsafe" in outcome.codes
        assert len(cluster.deployments_of("cp-1")) == 1

    @on_metalk8s
    def test_needed_voter_whose_flags_are_unknown_is_not_deployed(self, operator, cluster):
        assert cluster.remove("cp-2")["ok"]
        del cluster.pillar["nodes"]["cp-2"]
        cluster.delete_node("cp-1")
        operator.wait_until_idle()

        outcome = operator.run("expand")

        assert ("voter-restart-unsafe" in outcome.codes, outcome.events) == (True, [])
        assert cluster.run(outcome.error_advice[0])["retcode"] == 0


def test_wipe_needs_a_member_list_that_a_quorum_confirms(cluster):
    def set_errors(*errors):
        cluster.member("boot").errors = errors

    cluster.when(lambda: cluster.nodes_with("voter removed"), lambda: set_errors("raft: stopped"))

    [node] = cluster.remove("cp-1")["nodes"]

    assert (node["error"]["code"], cluster.nodes_with("wiped")) == ("member-still-present", [])
    set_errors()
    assert cluster.remove("cp-1")["retcode"] == 0


class Monitor:
    """The detector of 133.0.12 to 133.0.14, whose kubelets see its peers as late as possible."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.was_isolated = False
        cluster.master.write_sls(releases.NETWORK_PEERS.name)
        self.render()
        self._history = [(0.0, self.peers)]
        cluster.on_tick = self.check

    @property
    def peers(self):
        text = self._cluster.kube.objects[MONITORING][CONFIG_MAP]["data"]["peers"]
        return {line.split()[0] for line in text.splitlines() if not line.startswith("#")}

    def render(self, *arguments):
        lines = ["# name address", *(f"{n} 192.0.2.9" for n in self._cluster.kube.nodes_by_name)]
        config_map = {"metadata": {"name": CONFIG_MAP}, "data": {"peers": "\n".join(lines)}}
        self._cluster.kube.put(MONITORING, self._cluster.kube.changed(config_map))

    def check(self):
        now = self._cluster.clock.time
        self._history.append((now, self.peers))
        # A change is only noticed at the end of a pause.
        seen_at = now - PROPAGATION_S + self._cluster.clock.min_pause_s
        peers = [peers for time, peers in self._history if time <= seen_at][-1] - {"boot"}
        reachable = [name for name in peers if self._cluster.machine(name).runs(KUBELET)]
        self.was_isolated |= 2 * len(reachable) < len(peers)


@on_metalk8s
class TestNetworkMonitor:
    FIVE = "w-1,w-2,w-3,w-4,w-5"

    @pytest.fixture
    def monitor(self, cluster):
        cluster.add("w-2", "w-3", "w-4", "w-5")
        monitor = Monitor(cluster)
        jobs = mock.Mock(start=monitor.render, result=lambda job: SUCCESS)
        with mock.patch.object(SimulatedContext, "orchestrations", return_value=jobs):
            yield monitor

    @pytest.mark.parametrize("names", [FIVE, "cp-1,cp-2,w-1,w-2", f"cp-1,cp-2,{FIVE}"])
    def test_remaining_nodes_always_reach_half_of_their_peers(self, cluster, monitor, names):
        assert cluster.remove(names)["retcode"] == 0

        cluster.wait(PROPAGATION_S)
        assert (monitor.was_isolated, monitor.peers) == (False, set(cluster.kube.nodes_by_name))

    def test_dead_peers_count(self, cluster, monitor):
        for name in ("w-3", "w-4", "w-5"):
            cluster.power_off(name)

        assert (cluster.remove("w-1")["retcode"], monitor.was_isolated) == (0, False)

    def test_small_removal_does_not_wait(self, cluster, monitor):
        started = cluster.clock.time

        assert cluster.remove("w-1,w-2,w-3")["retcode"] == 0
        assert cluster.clock.time - started < PROPAGATION_S

    def test_resumed_removal_waits_too(self, cluster, monitor):
        cluster.run_until_killed(f"remove_node {self.FIVE}", lambda: "w-1" not in monitor.peers)

        assert cluster.remove(self.FIVE)["retcode"] == 0
        cluster.wait(PROPAGATION_S)
        assert not monitor.was_isolated

    def test_node_that_stays_is_a_peer_again(self, cluster, monitor):
        cluster.machine("w-5").refused = "busy"

        assert cluster.remove(self.FIVE)["retcode"]
        assert monitor.peers == {"boot", "cp-1", "cp-2", "w-5"}

    def test_nothing_is_changed_without_the_permission(self, cluster, monitor):
        def fail(request):
            if request == f"PUT {MONITORING}/{CONFIG_MAP}":
                raise UnreachableError("forbidden", cause=FORBIDDEN, retry=False)

        cluster.kube.fail = fail

        report = cluster.remove(self.FIVE)

        assert report["nodes"][0]["error"]["code"] == "api-forbidden"
        assert cluster.events == []
