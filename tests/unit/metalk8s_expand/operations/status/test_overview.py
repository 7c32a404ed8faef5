"""Test how the cluster overview is summarized and rendered."""

from __future__ import annotations

from typing import Any

from metalk8s_expand.cluster.etcd.members import Alarm
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.operations.status.overview import Dns, Overview, Unknown
from metalk8s_expand.operations.status.render import render_overview
from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.rules import LeaseHolder
from tests.fakes.etcd_members import voter
from tests.fakes.nodes import READY

MIB = 1024 * 1024


def node(name: str, *roles: str, address: str = "", ready: bool = True) -> dict[str, Any]:
    labels = {f"node-role.kubernetes.io/{role}": "" for role in roles}
    addresses = [{"type": "InternalIP", "address": address}] if address else []
    status = {**(READY if ready else {}), "addresses": addresses}
    return {"metadata": {"name": name, "labels": labels}, "spec": {}, "status": status}


def coredns(node_name: str, ready: bool = True, **metadata: Any) -> dict[str, Any]:
    """Return a CoreDNS Pod."""
    full_metadata = {"name": f"coredns-{node_name}", **metadata}
    return {
        "metadata": full_metadata,
        "spec": {"nodeName": node_name},
        "status": READY if ready else {},
    }


def build_held_lease() -> rules.Lease:
    """Return the Lease of an active run."""
    holder = LeaseHolder("boot_1", "boot", "root", "20261122195023", "expand w-1")
    body = rules.build_acquired(None, holder, "2026-11-22T19:50:23.000000Z", 0.0, 60)
    return rules.Lease.from_stored(body)


def build_nodes() -> list[dict[str, Any]]:
    control_plane = [node(f"cp-{n}", "master", "etcd", address=f"192.0.2.{n}") for n in (1, 2, 3)]
    return [*control_plane, node("w-1", "node"), node("w-2", "node", ready=False)]


def endpoints(*addresses: str) -> list[dict[str, Any]]:
    return [{"endpoints": [{"addresses": [address]} for address in addresses]}]


def render_states(overview: Overview) -> list[str]:
    """Return the state in each row below the header."""
    lines = render_text([render_overview(overview)], 200).splitlines()
    return [line[len("API servers  ") :] for line in lines[1:]]


def test_healthy_cluster_is_one_row_per_component() -> None:
    members = [voter(n, name=f"cp-{n}", is_leader=n == 2, db_size=n * MIB) for n in (1, 2, 3)]
    dns = Dns({"spec": {"replicas": 2}}, [coredns("i-1"), coredns("i-2")])
    addresses = endpoints("192.0.2.1", "192.0.2.2", "192.0.2.3")
    assert render_states(Overview(build_nodes()[:4], members, addresses, dns, None)) == [
        "4 of 4 ready (master 3/3, etcd 3/3, node 1/1)",
        "3 voters, 3 healthy, 2 needed: tolerates 1 further failure; leader cp-2; database 3.0 MiB",
        "3 of 3 serving: cp-1, cp-2, cp-3",
        "2 of 2 CoreDNS Pods ready, on 2 nodes: i-1, i-2",
        "no update pending",
        "free",
    ]


def test_overview_names_what_is_wrong() -> None:
    nodes = build_nodes()
    nodes[3]["metadata"]["labels"][STALE_PROXY_LABEL] = "true"
    members = [
        voter(1, name="cp-1", is_leader=True, alarms=(Alarm(1, "NOSPACE"),)),
        voter(2, False, name="cp-2"),
        voter(3, name="cp-3", learner=True),
    ]
    dns = Dns({"spec": {"replicas": 2}}, [coredns("i-1"), coredns("i-1", deletionTimestamp="now")])
    overview = Overview(
        nodes, members, endpoints("192.0.2.1", "192.0.2.3"), dns, build_held_lease()
    )
    assert render_states(overview) == [
        "4 of 5 ready (master 3/3, etcd 3/3, node 1/2)",
        "2 voters, 1 healthy, 2 needed: has no quorum; leader cp-1; alarm: NOSPACE; unhealthy: cp-2;"
        " learner: cp-3",
        "2 of 3 serving; not in the endpoints: cp-2",
        "1 of 2 CoreDNS Pods ready, on 1 node: i-1",
        "update pending on 1 node: w-1",
        "held by run 20261122195023 (expand w-1), started by root on boot, since 2026-11-22T19:50:23.000000Z,"
        " last renewed 2026-11-22T19:50:23.000000Z",
    ]
    assert len(overview.as_dict()["etcd"]["problems"]) == 3


def test_unknown_part_has_the_keys_of_a_known_one() -> None:
    dns = Dns({"spec": {}}, [coredns("i-1", ready=False)])
    known = Overview(build_nodes(), [voter(1)], [], dns, build_held_lease()).as_dict()
    unreadable = Unknown("GET returned 403\x1b")
    unknown = Overview(build_nodes(), unreadable, unreadable, unreadable, unreadable)
    for name, part in unknown.as_dict().items():
        if name not in ("nodes", "proxies_behind"):
            assert (set(part), part["unknown"]) == (set(known[name]), "GET returned 403\\x1b")
    assert render_states(unknown).count("unknown: GET returned 403\\x1b") == 4
    assert (unknown.members, known["api_servers"]["missing"]) == (None, ["cp-1", "cp-2", "cp-3"])
    assert (known["dns"]["ready"], known["dns"]["wanted"]) == (0, 1)


def test_cluster_without_masters_has_no_api_server_to_count() -> None:
    overview = Overview([node("w-1", "node")], [], [], Unknown("x"), None)
    assert render_states(overview)[2] == "no Node has the master role"


def test_released_lock_is_free() -> None:
    released = rules.Lease.from_stored({"spec": {"holderIdentity": None}})
    assert Overview([], [], [], Unknown("x"), released).as_dict()["lock"]["held"] is False


def test_fleet_fits_on_a_screen() -> None:
    nodes = [node(f"worker-{number:04}", "node", ready=number % 3 > 0) for number in range(1000)]
    for node_obj in nodes:
        node_obj["metadata"]["labels"][STALE_PROXY_LABEL] = "true"
    unreadable = Unknown("no etcd member responds " + "https://192.0.2.1:2379 " * 20)
    lines = render_text(
        [render_overview(Overview(nodes, unreadable, [], unreadable, None))]
    ).splitlines()
    assert len(lines) < 30
    assert max(map(len, lines)) <= 80
