"""Remove nodes from a standalone cluster, and add them again."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
import yaml

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from tests import manifests
from tests.lab import disruption, leaks, writer
from tests.lab.hosts import (
    PILLAR,
    get,
    is_true,
    kubectl,
    lab,
    names,
    on,
    runner,
    until,
    wait_for_minions,
)
from tests.lab.members import voters
from tests.lab.removals import is_blank, list_minion_keys, succeeded
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.standalone import expanded, two_workers, web, worker_added_again, worker_removed

# The number of workers in the snapshot ``two_workers``.
WORKERS = 2
SSH = "metalk8s.scality.com/ssh-"


def budget(workers: int) -> dict[str, Any]:
    """Return a budget that allows no eviction."""
    selector = {"matchLabels": {"app": "web"}}
    return {
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"},
        "spec": {"minAvailable": workers, "selector": selector},
    }  # fmt: skip


def is_away(name: str) -> None:
    """Check that the node has no Node, etcd member or key left.

    A second removal changes nothing.
    """
    assert name not in names(get("nodes"))
    assert name not in voters()
    assert name not in list_minion_keys()
    code, report, _ = runner("remove_node", name)
    assert (code, report["unchanged"], report["nodes"]) == (0, True, []), report


def is_back(name: str, roles: set[str]) -> None:
    """Check that the Node is Ready and schedulable, with its roles."""
    node = get("node", name)
    assert is_true(node, "Ready")
    assert not node["spec"].get("unschedulable")
    prefix = "node-role.kubernetes.io/"
    assert {
        key.removeprefix(prefix) for key in node["metadata"]["labels"] if key.startswith(prefix)
    } == roles


def until_healthy() -> None:
    """Wait until ``health`` finds no problem in the cluster."""
    until("the cluster is healthy", lambda: runner("health")[0] == 0, 180)


@keeps(expanded)
def test_removal_of_bootstrap_and_unknown_node_is_rejected() -> None:
    """The bootstrap node cannot be removed, even with ``force``; an unknown name is an error."""
    before = names(get("nodes")), list_minion_keys()
    for name, options, code in (
        ("bootstrap", [], 5),
        ("bootstrap", ["force=True"], 5),
        ("worker-99", [], 2),
    ):
        exit_code, result, _ = runner("remove_node", name, *options)
        assert exit_code == code, result
    assert (names(get("nodes")), list_minion_keys()) == before


@keeps(expanded)
def test_force_is_rejected_for_reachable_host() -> None:
    """The host responds over SSH, which contradicts the operator's claim that it is gone."""
    code, result, _ = runner("remove_node", "worker-1", "force=True")
    assert code == 5, result
    assert "answers over SSH" in result["error"]["text"]


@pytest.mark.full
@keeps(expanded)
def test_removal_of_worker_with_volumes_is_rejected_and_names_them() -> None:
    """The master's own rights suffice to list the Volumes of MetalK8s's storage operator."""
    code, plan, _ = runner("remove_node", "worker-1", "dry_run=True")
    assert code == 0, plan
    definition = manifests.VOLUME_DEFINITION["metadata"]["name"]
    try:
        kubectl("create", "--filename=-", stdin=json.dumps(manifests.VOLUME_DEFINITION))
        kubectl("wait", "--for=condition=Established", f"crd/{definition}", "--timeout=60s")
        for name, node in (("logs", "worker-1"), ("metrics", "worker-1"), ("other", "cp-1")):
            kubectl(
                "create", "--filename=-", stdin=json.dumps(manifests.operator_volume(name, node))
            )
        before = names(get("nodes")), list_minion_keys()
        code, result, _ = runner("remove_node", "worker-1")
        assert code == 5, result
        assert result["error"]["commands"][0].endswith("accept_loss=volume:logs,volume:metrics")
        assert (names(get("nodes")), list_minion_keys()) == before
        code, plan_with_volumes, _ = runner(
            "remove_node", "worker-1", "volumes=True", "dry_run=True"
        )
        assert (code, plan_with_volumes["refused"]) == (0, plan["refused"])
        # Compare only the names: the reasons include container counts, which vary.
        assert [step["name"] for step in plan_with_volumes["steps"]] == [
            step["name"] for step in plan["steps"]
        ]
    finally:
        kubectl("delete", "crd", definition, "--ignore-not-found")


@changes(two_workers, into=worker_removed)
def test_worker_removal_waits_for_disruption_budget() -> None:
    """``remove_node`` reports obstacles before the first change and waits for the budget.

    The host is blank at the end.
    """
    kubectl("apply", "--filename=-", stdin=json.dumps(web(WORKERS)))
    kubectl("apply", "--filename=-", stdin=json.dumps(budget(WORKERS)))
    kubectl("wait", "deployment/web", "--for=condition=Available", "--timeout=120s")
    until(
        "a Pod on each",
        lambda: get("deployment", "web")["status"].get("availableReplicas") == WORKERS,
    )
    code, result, _ = runner("remove_node", "worker-1")
    assert code == 5, result
    assert result["error"]["commands"][0].endswith("accept_loss=default/web")
    assert not get("node", "worker-1")["spec"].get("unschedulable")
    plan = runner("remove_node", "worker-1", "accept_loss=default/web", "dry_run=True")[1]
    assert [step["name"] for step in plan["steps"]] == [
        "guard",
        "cordon",
        "drain",
        "retire",
        "key",
        "node",
    ]
    with ThreadPoolExecutor(1) as pool:
        removal = pool.submit(runner, "remove_node", "worker-1", "accept_loss=default/web")
        until("it is cordoned", lambda: get("node", "worker-1")["spec"].get("unschedulable"))
        time.sleep(5)
        assert not removal.done(), removal.result()
        assert [
            pod
            for pod in get("pods", "--selector=app=web")["items"]
            if pod["spec"].get("nodeName") == "worker-1"
        ]
        kubectl(
            "patch",
            "poddisruptionbudget",
            "web",
            "--type=merge",
            "--patch",
            json.dumps({"spec": {"minAvailable": WORKERS - 1}}),
        )
        code, report, process = removal.result()
    assert code == 0, json.dumps(report, indent=1)[-5000:] + process.stderr[-3000:]
    assert "is blocked: " in process.stderr
    print(
        "\n"
        + json.dumps(
            {
                step["name"]: (step["elapsed"], step["detail"])
                for step in report["nodes"][0]["steps"]
            },
            indent=1,
        )
    )
    is_blank("worker-1")
    is_away("worker-1")


# What an earlier cluster leaves in the kernel until the next boot.
EARLIER = """
ip link add cni0 type bridge
ip address add 10.233.99.1/24 dev cni0
ip link set cni0 up
ip route add 10.233.98.0/24 via 10.200.0.1
iptables -t nat -N KUBE-SERVICES
iptables -t nat -A OUTPUT -j KUBE-SERVICES
"""


@changes(worker_removed, into=worker_added_again)
def test_removed_worker_is_added_again() -> None:
    """Add the same host under the same name, with a new key; the pending Pod starts on it."""
    on("worker-1", "sh", "-ec", EARLIER)
    succeeded("add_node", "worker-1")
    is_back("worker-1", {"node"})
    until(
        "a Pod on each again",
        lambda: get("deployment", "web")["status"].get("availableReplicas") == WORKERS,
    )
    kubectl("delete", "deployment/web", "poddisruptionbudget/web", "--ignore-not-found")


# Network configuration that belongs to Podman, to the host's own BIRD, and to the operator.
NAMESPACE = "/run/netns/cni-0f0c7f3e-5a1d-4c3b-9e8f-000000000001"
OTHERS = f"""
iptables -N site
iptables -A INPUT -s 192.0.2.9 -j site
iptables -t nat -N CNI-DN-9b7e
iptables -t nat -A PREROUTING -p tcp -m comment --comment 'dnat name: "podman" id: "e2"' -j CNI-DN-9b7e
ip route add 198.51.100.0/24 via 10.200.0.1 proto bird
mkdir -p /var/lib/cni/networks/podman /run/netns
touch /var/lib/cni/networks/podman/10.88.0.7 {NAMESPACE}
unshare --net={NAMESPACE} true
systemd-run --quiet --collect --unit=podman-container nsenter --net={NAMESPACE} sleep 1800
"""
SHOW_OTHERS = f"""
iptables-save | grep -e site -e CNI-DN
ip route show proto bird
ls /var/lib/cni/networks
nsenter --net={NAMESPACE} ip -brief link
"""


@pytest.mark.full
@changes(expanded)
def test_network_of_other_programs_stays_on_removed_host() -> None:
    on("worker-1", "sh", "-ec", OTHERS)
    before = on("worker-1", "sh", "-ec", SHOW_OTHERS).stdout
    succeeded("remove_node", "worker-1")
    after = on("worker-1", "sh", "-ec", SHOW_OTHERS).stdout
    assert after.splitlines() == [line for line in before.splitlines() if line != "cbr0"]
    lab("reset", "worker-1")
    succeeded("add_node", "worker-1")
    is_back("worker-1", {"node"})


@pytest.mark.full
@changes(expanded)
def test_node_created_with_kubectl_is_declared_and_deployed_unchanged() -> None:
    """Register the Node as MetalK8s's UI does: ``declare`` describes it, ``expand`` deploys it."""
    before = on("bootstrap", "cat", PILLAR).stdout
    manifest_yaml = on("bootstrap", "salt-run", "metalk8s_expand.manifest", "worker-1").stdout
    manifest = yaml.safe_load(manifest_yaml)
    manifest["metadata"]["annotations"] |= {f"{SSH}port": "22", f"{SSH}user": "root"}
    manifest["metadata"]["labels"]["example.com/disk"] = "010"
    succeeded("remove_node", "worker-1")
    kubectl("apply", "--filename=-", stdin=json.dumps(manifest))
    try:
        on("bootstrap", "tee", PILLAR, stdin="metalk8s_expand: {nodes: {}}\n")
        text = on("bootstrap", "salt-run", "metalk8s_expand.declare").stdout
        on("bootstrap", "tee", PILLAR, stdin=text)
        [node_plan] = runner("plan", "worker-1")[1]["workers"]
        steps = [step["name"] for step in node_plan["steps"]]
        assert (node_plan["node"], node_plan["changes"]) == ("worker-1", [])
        assert steps == ["check_ssh", "preflight", "deploy", "verify"]
        succeeded("expand", "worker-1")
        assert get("node", "worker-1")["metadata"]["labels"]["example.com/disk"] == "010"
    finally:
        on("bootstrap", "tee", PILLAR, stdin=before)
    kubectl("label", "node", "worker-1", "example.com/disk-")
    is_back("worker-1", {"node"})


@pytest.mark.full
@changes(expanded)
def test_hanging_deployment_of_a_killed_run_is_stopped() -> None:
    command = "salt-run metalk8s_expand.add_node worker-1 redeploy=True >/dev/null 2>&1 &"
    on("bootstrap", "sh", "-c", command)

    def find_processes(pattern):
        return set(on("bootstrap", "pgrep", "--full", pattern, check=False).stdout.split())

    until("the orchestration", lambda: find_processes("[f]un=state.orchestrate"))
    orchestrations = find_processes("[f]un=state.orchestrate")
    on("bootstrap", "kill", "-STOP", *orchestrations)
    runners = find_processes("[m]etalk8s_expand.add_node") - orchestrations
    on("bootstrap", "kill", "-KILL", *runners, check=False)

    report = succeeded("remove_node", "worker-1", "wait_s=90")

    assert any("an orchestration, process" in note for note in report["notes"]), report["notes"]
    assert find_processes("[f]un=state.orchestrate") == set()
    is_blank("worker-1")
    succeeded("add_node", "worker-1")


@snapshot(expanded)
def stale_proxies(cluster):
    """Two API proxies have missed the addition of cp-2."""
    for name in ("infra-1", "worker-1"):
        drop_server_from_proxy(name)
        on(name, "systemctl", "reload", "apiserver-proxy")
        kubectl("label", "node", name, f"{STALE_PROXY_LABEL}=true")


@pytest.mark.full
@changes(expanded, into=stale_proxies)
def test_control_plane_node_is_removed_and_added_again() -> None:
    """Three voters become two and then three again, while a client writes to the API."""
    guard = runner("remove_node", "cp-2", "dry_run=True")[1]["guard"]
    assert (guard["agrees"], guard["api_servers"]) == (True, ["bootstrap", "cp-1"])
    failures = [guard["etcd"][phase]["failures"] for phase in ("before", "after")]
    assert failures == [1, 0]
    with writer.writing() as written:
        with disruption.observe(["bootstrap", "cp-1", "worker-1"]) as observed:
            report = succeeded("remove_node", "cp-2")
        disruption.assert_unnoticed(observed)
        steps = [step["name"] for step in report["nodes"][0]["steps"]]
        assert {"api_server", "member", "retire", "key", "node"} <= set(steps), steps
        assert voters() == ["bootstrap", "cp-1"]
        is_blank("cp-2")
        is_away("cp-2")
        # In a large cluster, some minion is always down and some job always hangs. Neither may
        # block a new control-plane node.
        on("worker-1", "systemctl", "stop", "salt-minion")
        try:
            with hanging("infra-1"):
                code, report, _ = runner("add_node", "cp-2")
        finally:
            on("worker-1", "systemctl", "start", "salt-minion")
        # infra-1 is up, so its proxy is work that remains.
        assert (code, report["nodes"][0]["ok"]) == (8, True), report
        [note] = [note for note in report["notes"] if "API proxies" in note]
        assert "on infra-1" in note
        assert "on worker-1" in note
        [proxy_step] = [
            step for step in report["nodes"][0]["steps"] if "every API proxy" in step["name"]
        ]
        assert 25 < proxy_step["elapsed"] < 60
    assert behind() == ["infra-1", "worker-1"]
    print(f"longest pause between acknowledged writes {written.longest_pause:.2f} s")
    # This checks availability, not speed: while etcd has quorum, a pause lasts about a second.
    assert written.longest_pause < 30
    assert voters() == ["bootstrap", "cp-1", "cp-2"]
    is_back("cp-2", {"master", "etcd"})
    hosts = names(get("nodes"))
    assert leaks.search(hosts, leaks.secrets(hosts)).leaks == []


@pytest.mark.full
@changes(stale_proxies)
def test_stale_api_proxy_is_updated_by_next_expand() -> None:
    wait_for_minions("worker-1")
    report = succeeded("expand")
    expected_note = "updated the list of API servers in the API proxy on infra-1, worker-1"
    assert any(expected_note in note for note in report["notes"]), report["notes"]
    assert behind() == []
    proxy = on("worker-1", "cat", "/etc/metalk8s/apiserver-proxy.cfg").stdout
    assert "server cp-2 " in proxy
    report = succeeded("expand")
    assert not [note for note in report["notes"] if "API prox" in note]


@contextmanager
def hanging(host: str) -> Iterator[None]:
    """Remove cp-2 from this host's API proxy, and make every job that manages the proxy hang."""
    wrapper = "/usr/local/bin/systemctl"
    script = (
        '#!/bin/sh\ncase "$*" in *apiserver-proxy*) exec sleep 1801;; esac\n'
        'exec /usr/bin/systemctl "$@"\n'
    )
    on(host, "tee", wrapper, stdin=script)
    on(host, "chmod", "755", wrapper)
    # The proxy lists every declared server, and is left alone as long as it does.
    drop_server_from_proxy(host)
    try:
        yield
    finally:
        on(host, "rm", wrapper)
        on(host, "pkill", "--full", "sleep 1801", check=False)


def drop_server_from_proxy(host: str) -> None:
    on(host, "sed", "--in-place", "/ server cp-2 /d", "/etc/metalk8s/apiserver-proxy.cfg")


def behind() -> list[str]:
    """Return the nodes whose API proxy is marked as stale."""
    return names(get("nodes", f"--selector={STALE_PROXY_LABEL}")["items"])


def given_up(name: str) -> None:
    """Kill a host, and remove its node with ``force=True``."""
    lab("kill", name)
    code, result, _ = runner("remove_node", name)
    assert code == 4, result
    assert "force=True" in result["error"]["text"]
    report = succeeded("remove_node", name, "force=True")
    notes = "\n".join(report["notes"])
    assert all(
        word in notes for word in ("sa.key", "encryption.conf", "etcd-peer", "kubelet-client")
    ), notes
    assert name not in voters()
    assert name not in names(get("nodes"))
    assert name not in list_minion_keys()


@pytest.mark.full
@changes(expanded)
def test_host_that_returns_after_forced_removal_is_wiped() -> None:
    """Start a host again after its node was removed by force.

    etcd rejects its member, and its kubelet registers the Node without roles. The next removal
    wipes the host.
    """
    until_healthy()
    given_up("cp-2")
    lab("start", "cp-2")
    until("its kubelet registers it again", lambda: "cp-2" in names(get("nodes")), 120)
    assert voters() == ["bootstrap", "cp-1"], "etcd does not take it back"
    labels = get("node", "cp-2")["metadata"]["labels"]
    assert not [key for key in labels if key.startswith("node-role.kubernetes.io/")]
    succeeded("remove_node", "cp-2")
    is_blank("cp-2")
    is_away("cp-2")
    succeeded("add_node", "cp-2")
    assert voters() == ["bootstrap", "cp-1", "cp-2"]
    until_healthy()
