"""The facts script tests its addresses on a link between two network namespaces."""

from __future__ import annotations

import json

import pytest

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.operations.preflight.facts_request import build_request
from tests.process.metalk8s_expand.platform.remote.test_host_facts import run_in_network_namespace
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

WORKLOAD = "192.0.2.5"
# The other machine is also the switch. The host has a second port on it, without an address.
NETWORK = f"""
other() {{ nsenter --target "$0" --net "$@"; }}
other ip link add switch type bridge
other ip link set switch up
other ip link set lo up
for name in host0 host1; do
    ip link add $name type veth peer name port-$name netns "$0"
    other ip link set port-$name master switch up
    ip link set $name up
done
ip address add {hosts.ADDRESS}/24 dev host0
ip address add {WORKLOAD}/24 dev host0
while {{ ip link; other ip link; }} | grep -q NO-CARRIER; do sleep 0.1; done
"""
PROGRAM = """
from subprocess import PIPE, Popen, check_call
with Popen(["unshare", "--net", "sh", "-c", "echo; cat"], stdin=PIPE, stdout=PIPE) as other:
    other.stdout.readline()
    check_call(["timeout", "30", "sh", "-ec", {setup!r}, str(other.pid)])
    print(json.dumps(gather_facts({request!r})["address_conflicts"]))
"""
DUPLICATE = [("address-duplicate", "error")]


@pytest.mark.parametrize(
    ("setup", "expected"),
    [
        ("other ip address add 10.200.0.10/24 dev switch", []),
        (f"other ip address add {hosts.ADDRESS}/24 dev switch", DUPLICATE),
        (f"other ip address add {WORKLOAD}/32 dev lo", DUPLICATE),
        ("other ip route add local 10.200.0.0/24 dev lo", [("address", "unknown")]),
    ],
    ids=["own second port", "control plane", "workload plane", "proxy"],
)
def test_only_another_machine_is_a_duplicate(setup: str, expected: list[tuple[str, str]]) -> None:
    cluster = hosts.cluster_with(workload_plane=("192.0.2.0/24",))
    request = {
        "arp": build_request(hosts.node(), cluster, Thresholds())["arp"],
        "only": ["address_conflicts"],
    }
    program = PROGRAM.format(setup=NETWORK + setup, request=request)

    conflicts = json.loads(run_in_network_namespace(program))

    assert set(conflicts) == {hosts.ADDRESS, WORKLOAD}
    facts = {"address_conflicts": conflicts, "interfaces|eth1": hosts.interface(WORKLOAD)}
    findings = hosts.run_checks(hosts.host(facts, cluster=cluster))
    assert [(finding.code, finding.severity) for finding in findings] == expected
