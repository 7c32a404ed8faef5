"""The check ``firewall``, and the connections from the Salt master to a new host."""

from __future__ import annotations

import errno
import json
import socket
from dataclasses import replace

import mock
import pytest

from metalk8s_expand.cluster.nodes.presence import ConflictingNode
from metalk8s_expand.operations.preflight import findings, peer_ports
from metalk8s_expand.operations.preflight.checks.context import ExistingNode
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.remote import host_facts
from tests.ports import free_port
from tests.timing import GENEROUS_S, does_not_hang
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import FORWARD_POLICY, E, U

LOCAL = "127.0.0.1"
BOOTSTRAP = ExistingNode(
    "bootstrap",
    (LOCAL,),
    state=ConflictingNode("bootstrap", bootstrap=True),
    workload_address=LOCAL,
)
ADDRESS = "127.0.0.77"
SOME_NODE = {"leftovers": ["/etc/kubernetes/kubelet.conf"]}


@pytest.mark.parametrize(
    ("chain", "standalone", "metalk8s"),
    [
        ({}, E, None),
        ({"has_exceptions": True}, U, None),
        ({"by_policy": False}, E, E),
        ({"by_policy": False, "has_exceptions": True}, U, U),
        ({"legacy": True}, E, U),
        ({"name": "inet site forward"}, E, E),
    ],
)
def test_calico_overrides_only_the_policy_of_its_own_chain(chain, standalone, metalk8s):
    facts = {"dropping_chains": [{**FORWARD_POLICY, **chain}]}

    for host, severity in ((hosts.host(facts), standalone), (hosts.metalk8s(facts), metalk8s)):
        assert hosts.checks(host) == ([("firewall", severity)] if severity else [])


def test_firewall_service_is_reported_once_unless_its_check_is_skipped():
    host = hosts.host({"services|firewalld": {"active": True, "enabled": True}})
    host = replace(host, server_ports={10250: "no route to host"})

    assert hosts.checks(host) == [("services", E)]
    [finding] = findings.run_checks([host], lambda name: {"services"})
    assert (finding.check, finding.severity) == ("firewall", E)


@pytest.fixture
def ports():
    """Stand-ins for the ports of the kubelet, the API server and BGP."""
    numbers = {name: free_port() for name in ("KUBELET_PORT", "API_PORT", "BGP_PORT")}
    with mock.patch.multiple(peer_ports, LISTEN_TIMEOUT_S=GENEROUS_S, **numbers):
        yield list(numbers.values())


def make_host(changes=None, roles=("master",), cluster=hosts.CLUSTER, **nodes):
    cluster = replace(
        cluster, nodes={"bootstrap": BOOTSTRAP, **nodes}, workload_plane=("127.0.0.64/26",)
    )
    facts = {"interfaces": {"host0": hosts.interface(ADDRESS)}, **(changes or {})}
    return hosts.host(facts, hosts.node(node_roles=roles, address=ADDRESS), cluster=cluster)


def run_script(request):
    return host_facts.gather_facts(json.loads(json.dumps(request)))


@pytest.mark.heavy
@pytest.mark.parametrize(("roles", "count"), [(("master",), 2), (("node",), 1)])
def test_host_listens_until_the_master_has_connected(ports, roles, count):
    gather = mock.Mock(side_effect=run_script)

    with does_not_hang():
        host = peer_ports.connect_from_master(make_host({}, roles, hosts.METALK8S), (), gather)

    assert (host.server_ports, host.bgp.inbound) == (dict.fromkeys(ports[:count], ""), "")
    assert gather.call_count == 1


@pytest.mark.parametrize(
    ("listener", "expected"),
    [
        ({"problem": "", "heard": []}, "connection refused"),
        ({"problem": "", "heard": ["127.0.0.9"]}, "connection refused"),
        # Another program on the bootstrap node was faster than the master.
        ({"problem": "", "heard": [LOCAL]}, ""),
        ({"problem": "EACCES", "heard": []}, None),
    ],
)
def test_refusal_only_counts_if_the_host_has_listened(ports, listener, expected):
    facts = {"listen": {str(ports[0]): listener}}

    host = peer_ports.connect_from_master(make_host(roles=("node",)), (), lambda request: facts)

    assert host.server_ports == {ports[0]: expected}


def test_failed_login_makes_the_ports_unknown(ports):
    gather = mock.Mock(side_effect=UnreachableError("SSH failed"))

    host = peer_ports.connect_from_master(make_host(), (), gather)

    assert findings.run_check(host, "firewall").severity == U


@pytest.mark.parametrize(
    "facts",
    [
        SOME_NODE,
        {"minion_id": hosts.NAME},
        {"services|kubelet": {"active": True}},
        {"leftovers": None},
    ],
)
def test_nothing_listens_on_a_host_that_may_be_a_node(ports, facts):
    gather = mock.Mock()

    host = peer_ports.connect_from_master(make_host(facts), (), gather)

    assert host.server_ports == dict.fromkeys(ports[:2], "")
    gather.assert_not_called()


def test_lost_packets_to_a_node_are_an_error(ports):
    def time_out(endpoints, timeout_s):
        return dict.fromkeys(endpoints, errno.ETIMEDOUT)

    with mock.patch.object(peer_ports.tcp, "try_connections", time_out):
        host = peer_ports.connect_from_master(make_host(SOME_NODE), (), mock.Mock())

    assert findings.run_check(host, "firewall").severity == E


def test_port_that_is_in_use_is_left_to_its_server(ports):
    with socket.create_server((ADDRESS, ports[0])):
        host = make_host({"ports": ports[:1]}, ("node",))
        assert peer_ports.connect_from_master(host, (), mock.Mock()).server_ports == {ports[0]: ""}


def test_skipped_checks_and_a_running_bgp_daemon_get_no_connection(ports):
    owner = ExistingNode("other", calico_addresses=(ADDRESS,))
    clone = {"address_conflicts": {ADDRESS: ["52:54:00:00:00:99"]}}
    cases = [
        (make_host(cluster=hosts.METALK8S), {"firewall", "bgp"}),
        (make_host(clone, cluster=hosts.METALK8S), {"firewall"}),
        (make_host({"ports": ports[2:]}, cluster=hosts.METALK8S), {"firewall"}),
        (make_host(cluster=hosts.METALK8S, other=owner), {"firewall"}),
    ]

    with mock.patch.object(peer_ports.tcp, "try_connections") as connect:
        for host, skipped in cases:
            assert peer_ports.connect_from_master(host, skipped, connect) == host
    connect.assert_not_called()
