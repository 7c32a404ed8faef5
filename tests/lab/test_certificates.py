"""Renew certificates in time, so that the cluster works after the first ones have expired."""

from __future__ import annotations

import datetime
import json
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.lab.hosts import ETCDCTL, SALTENV, get, kubectl, names, on, runner
from tests.lab.members import MEMBERS
from tests.lab.snapshots import changes, keeps
from tests.lab.standalone import expanded

pytestmark = [pytest.mark.full, changes(expanded)]

CLUSTER = "/etc/metalk8s/cluster.json"
MINUTES = 10
# Clients that keep a connection open check for a new certificate at this interval.
NOTICED_S = 300
SERVERS = ("10.200.0.10", "10.200.0.11", "10.200.0.12")
IMAGE = "docker.io/library/busybox:1.37"
AUTHORITIES = ("ca", "etcd/ca", "front-proxy-ca")
# The lifetime of these does not depend on ``certificate_days``.
FIXED_LIFETIME = (*AUTHORITIES, "salt-api")
YEAR_S = 365 * 86400
CLOSED = "use of closed network connection"
REFUSED = ("certificate has expired", "Unauthorized")

Told = dict[str, dict[str, dict[str, Any]]]


def describe(**changes: Any) -> None:
    """Set keys of ``metalk8s:cluster``; None removes one."""
    data = json.loads(on("bootstrap", "cat", CLUSTER).stdout)
    settings = {**data["metalk8s"]["cluster"], **changes}
    data["metalk8s"]["cluster"] = {
        key: value for key, value in settings.items() if value is not None
    }
    on("bootstrap", "tee", CLUSTER, stdin=json.dumps(data, indent=1))


def renew() -> list[str]:
    """Run the renewal as documented; return the IDs of the states that changed something."""
    arguments = [
        "state.orchestrate",
        "metalk8s.orchestrate.renew_certificates",
        f"saltenv={SALTENV}",
    ]
    started = time.monotonic()
    process = on("bootstrap", "salt-run", "--out=json", *arguments, timeout=900, check=False)
    print(f"\nthe renewal took {time.monotonic() - started:.1f} s")
    assert process.stdout.strip().startswith("{"), process.stdout[-2000:] + process.stderr[-2000:]
    states = next(iter(json.loads(process.stdout)["data"].values()))
    assert isinstance(states, dict), states
    failed = {name: state for name, state in states.items() if not state["result"]}
    assert not failed, json.dumps(failed, indent=1)[-6000:]
    return [
        state["__id__"]
        for name, state in states.items()
        if state["changes"] and not name.endswith("-function")
    ]


def told(excluded: tuple[str, ...] = AUTHORITIES) -> Told:
    """Return the certificates that every node reports, except those with these purposes."""
    process = on(
        "bootstrap", "salt", "--out=json", "--static", "*", "metalk8s_expand_host.certificates"
    )
    responses = json.loads(process.stdout)
    assert sorted(responses) == names(get("nodes"))
    return {
        node: {
            purpose: entry
            for purpose, entry in node_certificates.items()
            if purpose not in excluded
        }
        for node, node_certificates in responses.items()
    }


def list_expiries(certificates: Told) -> dict[tuple[str, str], float]:
    """Return when each certificate expires. Its start is backdated, so only this shows a renewal."""
    return {
        (node, purpose): datetime.datetime.fromisoformat(
            entry["not_after"].replace("Z", "+00:00")
        ).timestamp()
        for node, node_certificates in certificates.items()
        for purpose, entry in node_certificates.items()
    }


def served_problems(certificates: Told) -> list[str]:
    """Return ports that serve another certificate than the file, and keys that do not match."""
    return [
        f"{node} {purpose}: {entry}"
        for node, node_certificates in certificates.items()
        for purpose, entry in node_certificates.items()
        if entry.get("key") != "fits"
        or entry.get("served", entry).get("serial") != entry.get("serial")
    ]


def containers() -> dict[str, str]:
    """Return the container ID of every static Pod; another ID means that the Pod was restarted."""
    pods = get("--namespace=kube-system", "pods", "--selector=tier=control-plane")["items"]
    return {
        pod["metadata"]["name"]: pod["status"]["containerStatuses"][0]["containerID"]
        for pod in pods
    }


def proxies() -> dict[str, str]:
    """Return the kube-proxy Pod of each node, by node."""
    pods = get("--namespace=kube-system", "pods", "--selector=app=kube-proxy")["items"]
    return {pod["spec"]["nodeName"]: pod["metadata"]["name"] for pod in pods}


def reach(place: tuple[str, str, str]) -> None:
    """Get logs of a Pod and run a command in it, through one API server to one kubelet."""
    server, node, pod = place
    options = (f"--server=https://{server}:6443", "--namespace=kube-system")
    assert kubectl(*options, "logs", pod, "--tail=1").strip(), f"logs on {node} through {server}"
    assert "Kubernetes" in kubectl(*options, "exec", pod, "--", "kube-proxy", "--version"), (
        f"exec on {node} through {server}"
    )


def let_notice(server: str) -> None:
    """Open a connection from an API server to a kubelet after a renewal.

    The connection may fail for one reason: the API server has a new client certificate. It then
    closes every connection to a kubelet, this one too (client-go, transport/cert_rotation.go). The
    next connection works.
    """
    arguments = [
        f"--server=https://{server}:6443",
        "--namespace=kube-system",
        "exec",
        next(iter(proxies().values())),
    ]
    process = on("bootstrap", "kubectl", *arguments, "--", "kube-proxy", "--version", check=False)
    print(
        f"the first connection through {server} after the renewal: {'works' if not process.returncode else process.stderr.strip()}"
    )
    assert process.returncode == 0 or CLOSED in process.stderr, process.stderr


def everything_works(servers: tuple[str, ...], pod: str) -> None:
    """Check every kubelet through these API servers, a new Pod, and three healthy etcd voters."""
    targets = [(server, node, name) for server in servers for node, name in proxies().items()]
    assert {node for _, node, _ in targets} == set(names(get("nodes")))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(reach, targets))
    kubectl(
        "run",
        pod,
        f"--image={IMAGE}",
        "--restart=Never",
        "--image-pull-policy=IfNotPresent",
        "--command",
        "--",
        "sh",
        "-c",
        "exit 0",
    )
    try:
        kubectl("wait", f"pod/{pod}", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=90s")
    finally:
        kubectl("delete", "pod", pod, "--wait=false")
    etcd = ["--namespace=kube-system", "exec", "etcd-bootstrap", "--", *ETCDCTL.split()]
    members = json.loads(kubectl(*etcd, "member", "list", "--write-out=json"))["members"]
    assert sorted(member["name"] for member in members) == MEMBERS
    assert not any(member.get("isLearner") for member in members)
    health = json.loads(kubectl(*etcd, "endpoint", "health", "--cluster", "--write-out=json"))
    assert [endpoint["health"] for endpoint in health] == [True] * 3


@keeps(expanded)
def test_renewal_leaves_long_lived_certificates_unchanged() -> None:
    """One-year certificates are not due for renewal, and ``status`` reports when they expire."""
    before = told()
    assert served_problems(before) == []
    assert renew() == []
    assert list_expiries(told()) == list_expiries(before)
    code, status, _ = runner("status")
    assert code == 0
    assert sorted(status["certificates"]) == names(get("nodes"))
    assert all(row["days_left"] > 30 for row in status["certificates"].values()), status[
        "certificates"
    ]
    assert status["nodes"]["cp-1"]["certificates"] == status["certificates"]["cp-1"]


def issue_short_lived_certificates() -> Told:
    """Renew every certificate for ten minutes.

    ``status`` reports the remaining days, and ``health`` fails for this reason alone.
    """
    before = told(FIXED_LIFETIME)
    describe(certificate_days=MINUTES / 1440, certificate_renew_days=400)
    assert len(renew()) > 0
    first = told(FIXED_LIFETIME)
    expiry_times = list_expiries(first)
    assert all(0 < expiry - time.time() <= MINUTES * 60 for expiry in expiry_times.values())
    assert set(expiry_times) == set(list_expiries(before))
    serials = {
        (node, purpose): entry["serial"]
        for node, node_certificates in before.items()
        for purpose, entry in node_certificates.items()
    }
    assert all(
        first[node][purpose]["serial"] != serial for (node, purpose), serial in serials.items()
    )
    assert served_problems(first) == []
    _, status, _ = runner("status")
    assert all(
        row["days_left"] <= round(MINUTES / 1440, 2) for row in status["certificates"].values()
    ), status["certificates"]
    code, result, _ = runner("health")
    assert code == 8
    assert len(result["error"]["problems"]) == len(expiry_times)
    assert all(" expires on " in problem for problem in result["error"]["problems"]), result[
        "error"
    ]["text"]
    return first


def assert_due_certificates_are_renewed(first: Told) -> None:
    """Renew with the default of a year: certificates with minutes left are due."""
    describe(certificate_days=None, certificate_renew_days=None)
    assert len(renew()) > 0
    renewed = told()
    assert served_problems(renewed) == []
    old, new = list_expiries(first), list_expiries(renewed)
    margin_s = min(old[key] - (new[key] - YEAR_S) for key in old)
    print(f"each was renewed at least {margin_s:.0f} s before it expired")
    assert margin_s > NOTICED_S, "the clients would notice too late"
    assert min(list_expiries(renewed).values()) > time.time() + 300 * 86400
    for server in SERVERS:
        let_notice(server)
    everything_works(SERVERS[:1], "renewed-in-time")


def assert_cluster_works_after_expiry(first: Told) -> None:
    """No process uses an expired certificate."""
    last_expiry = max(list_expiries(first).values())
    while time.time() < last_expiry + 10:
        assert kubectl("get", "--raw", "/readyz") == "ok"
        time.sleep(min(15, max(1, last_expiry + 10 - time.time())))
    everything_works(SERVERS, "after-the-end")
    assert served_problems(told()) == []
    code, result, _ = runner("health")
    assert (code, result.get("warnings")) == (0, []), result


def assert_logs_show_no_authentication_error(first: Told) -> None:
    """Search the logs of all static Pods since the first certificates expired."""
    since = int(time.time() - max(list_expiries(first).values()))
    for pod in containers():
        lines = kubectl(
            "--namespace=kube-system", "logs", pod, f"--since={max(1, since)}s"
        ).splitlines()
        error_lines = [line for line in lines if any(word in line for word in REFUSED)]
        assert error_lines == [], f"{pod}: {error_lines[:5]}"


def test_certificates_with_minutes_left_are_renewed_without_a_restart() -> None:
    """These steps are one test, because the certificates would expire in a snapshot."""
    containers_before = containers()
    first = issue_short_lived_certificates()

    assert_due_certificates_are_renewed(first)

    assert_cluster_works_after_expiry(first)
    assert containers() == containers_before
    assert_logs_show_no_authentication_error(first)
    assert renew() == []


def test_renewal_of_single_node_leaves_other_nodes_unchanged() -> None:
    """The renewal of worker-1 changes no certificate of another node."""
    describe(certificate_renew_days=400)
    before = list_expiries(told())
    arguments = [
        "state.orchestrate",
        "metalk8s.orchestrate.renew_certificates",
        f"saltenv={SALTENV}",
    ]
    on(
        "bootstrap",
        "salt-run",
        *arguments,
        'pillar={"orchestrate": {"node_name": "worker-1"}}',
        timeout=300,
    )
    after = list_expiries(told())
    describe(certificate_renew_days=None)
    assert {
        node for (node, purpose), expiry in after.items() if expiry != before[node, purpose]
    } == {"worker-1"}
