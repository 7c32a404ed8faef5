"""The host preflight against a real sshd: hosts are checked in parallel and reported together."""

from __future__ import annotations

import getpass
import json
import os
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import mock
import pytest
import salt.config

from metalk8s_expand.cluster.config.preflight import CHECK_NAMES, Thresholds
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.checks import context as checks_context
from metalk8s_expand.operations.preflight.checks.connectivity import ETCD_PORTS
from metalk8s_expand.operations.preflight.checks.context import ClusterFacts, Endpoint, ExistingNode
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.preflight.hosts import gather_facts_and_check_hosts
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.ssh import client, process
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.target import Target
from tests.ports import free_port
from tests.process.metalk8s_expand.conftest import Sshd
from tests.timing import GENEROUS_S, HANG_S, does_not_hang
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

# The script runs on this machine, so its deficiencies are not the subject here.
NO_CHECKS = Settings(ssh_timeout=GENEROUS_S, skip=CHECK_NAMES)
STRICT = Settings(ssh_timeout=GENEROUS_S)
LIMITS = Thresholds(etcd_window_s=3, connect_timeout_s=1)
# Each test process has loopback addresses of its own: several may run at the same time.
NETWORK = f"127.77.{os.getpid() % 250}"
MEMBER, FIRST, SECOND = f"{NETWORK}.1", f"{NETWORK}.11", f"{NETWORK}.12"


def node(name: str = "w-1", address: str = "127.0.0.1", *role: str) -> NodeSpec:
    return NodeSpec(name, "2.0", role or (roles.NODE,), (), address=address)


def good_node(number: int) -> NodeSpec:
    """The node whose host returns ``hosts.other(number)``."""
    return hosts.node(f"host-{number}", (roles.NODE,), f"10.200.0.{number}")


def echo_facts(facts: Mapping[str, Any]) -> str:
    """Return a shell command that prints these facts with the time at which it runs."""
    line = f"printf '%s\\n' '{host_facts.MARK}{json.dumps({**facts, 'time': None})}'"
    return line.replace('"time": null', "\"time\": '$(date +%s.%N)'")


def respond_with(sshd: Sshd, *responses: Mapping[str, Any]) -> None:
    """Make host-N respond with the Nth set of facts. A single set applies to every host.

    The fact ``time`` is set to the time of the response.
    """
    lines = [echo_facts(facts) for facts in responses]
    if len(lines) == 1:
        sshd.force(f"cat >/dev/null; {lines[0]}")
        return
    cases = "".join(f'*host-{number}\\"*) {line};; ' for number, line in enumerate(lines, start=1))
    sshd.force(f'cat >/dev/null; case "$SSH_ORIGINAL_COMMAND" in {cases} esac')


def run_preflight(
    sshd: Sshd, nodes: Sequence[NodeSpec], settings: Settings = NO_CHECKS, **options: Any
) -> PreflightResult:
    """Run the preflight of all these nodes on the only server."""
    cluster = options.pop("cluster", ClusterFacts())
    targets = [sshd.target(spec.name) for spec in nodes]
    clock = options.pop("clock", Clock())
    return gather_facts_and_check_hosts(
        SshClient(), nodes, settings, cluster, targets, clock, **options
    )


def test_script_reports_the_host_and_its_connections_to_the_cluster(sshd: Sshd) -> None:
    port = free_port()
    cluster = ClusterFacts(endpoints=(Endpoint("artifacts", "store", "127.0.0.1", port),))

    facts = run_preflight(sshd, [node(address=FIRST)], cluster=cluster).facts["w-1"]

    assert sshd.port in facts["ports"]
    assert facts["connections"][f"127.0.0.1:{port}"] == "connection refused"


def _all_but(*names: str) -> tuple[str, ...]:
    return tuple(name for name in CHECK_NAMES if name not in names)


@pytest.mark.parametrize(
    ("changes", "skip", "findings", "retcode"),
    [
        ({}, (), [], 0),
        ({"uid": 1000, "systemd": False}, (), ["error privilege", "error systemd"], 3),
        ({"uid": 1000}, ("privilege",), [], 0),
        ({"product_uuid": None}, (), ["unknown product-uuid"], 0),
    ],
)
def test_only_an_error_fails_the_preflight(sshd, changes, skip, findings, retcode) -> None:
    respond_with(sshd, hosts.other(1, changes))
    settings = replace(STRICT, node_skip={"host-1": skip, "host-2": ("systemd",)})

    result = run_preflight(sshd, [good_node(1)], settings, cluster=hosts.CLUSTER)

    assert [f"{each.severity} {each.check}" for each in result.findings] == findings
    assert (result.retcode, result.failed) == (retcode, ("host-1",) * bool(retcode))


@pytest.mark.parametrize(
    ("malformed", "expected_text"),
    [
        ({"elapsed": "soon"}, "elapsed is not a number: 'soon'"),
        ({"elapsed": 10**400}, "elapsed is not a number: 'a number of too many digits'"),
        ({"addresses": "192.0.2.1"}, "addresses is not a list"),
        ({"connections": {"a:1": {"b": 1}}}, "connections:a:1 is not a text"),
        (None, "node host-1"),
    ],
)
def test_malformed_facts_fail_only_their_own_host(
    sshd: Sshd, malformed: dict[str, Any] | None, expected_text: str
) -> None:
    """A program on a host can print any facts."""
    respond_with(sshd, hosts.other(1, malformed), hosts.other(2))
    if malformed is None:
        deep = f"echo '{host_facts.MARK}' | tr -d '\\n'; yes '{{\"too deep\":' | head -n 100000 | tr -d '\\n'"
        good_one = echo_facts(hosts.other(2))
        sshd.force(
            f'cat >/dev/null; case "$SSH_ORIGINAL_COMMAND" in *host-1\\"*) {deep};; *) {good_one};; esac'
        )
    result = run_preflight(sshd, [good_node(1), good_node(2)], STRICT, cluster=hosts.CLUSTER)
    assert (list(result.unreachable), result.findings) == (["host-1"], ())
    assert expected_text in str(result.unreachable["host-1"])
    assert "node host-1" in str(result.unreachable["host-1"])


def test_unreachable_and_unfit_hosts_are_reported_together(sshd: Sshd) -> None:
    respond_with(sshd, hosts.other(1, {"uid": 1000, "cpus": 0}))
    unfit = good_node(1)
    targets = [Target("gone", "127.0.0.1", free_port()), sshd.target(unfit.name)]
    result = gather_facts_and_check_hosts(
        SshClient(), [node("gone"), unfit], STRICT, hosts.CLUSTER, targets, Clock()
    )
    data = json.loads(json.dumps(result.as_dict()))
    assert (data["hosts"], data["retcode"]) == ({"host-1": "failed", "gone": "unreachable"}, 4)
    assert result.error().code == "hosts-unreachable"
    assert [each.code for each in result.error().problems] == [
        "ssh-unreachable",
        "privilege",
        "cpu",
    ]


def test_clones_are_found_among_the_hosts_and_the_nodes(sshd: Sshd) -> None:
    clone = {"machine_id": "b" * 32}
    respond_with(sshd, hosts.other(1, clone), hosts.other(2, clone), hosts.other(3))
    result = run_preflight(
        sshd, [good_node(1), good_node(2), good_node(3)], STRICT, cluster=hosts.CLUSTER
    )
    assert [(finding.node, finding.check) for finding in result.findings] == [
        ("host-1", "machine-id"),
        ("host-2", "machine-id"),
    ]
    assert "bootstrap, host-2" in result.findings[0].found


def test_the_clock_is_compared_when_the_response_arrives(sshd: Sshd) -> None:
    settings = replace(NO_CHECKS, skip=_all_but("clock"))
    sshd.force('sleep 1; eval "$SSH_ORIGINAL_COMMAND"')
    assert run_preflight(sshd, [node()], settings).findings == ()


class TestScriptFailures:
    @pytest.mark.parametrize(
        ("shell", "cause", "quoted"),
        [
            ("cat >/dev/null; echo Welcome; exit", "shell-runs-no-command", "Welcome"),
            (f"cat >/dev/null; echo '{host_facts.MARK}[1]'; exit", "shell-runs-no-command", "[1]"),
            ("echo Last login", "shell-noise", "Last login"),
            ("PATH=/nonexistent; export PATH", "no-python", "python3"),
            (r"case $SSH_ORIGINAL_COMMAND in *-BIS*) printf '\033[2J\nforged' >&2; exit 3;; esac", "host-inspection-failed", r"\x1b[2J\nforged"),
        ],
    )  # fmt: skip
    def test_host_without_clean_facts_is_unreachable(self, sshd, shell, cause, quoted) -> None:
        sshd.force(f'{shell}; eval "$SSH_ORIGINAL_COMMAND"')

        error = run_preflight(sshd, [node()]).unreachable["w-1"]

        assert (error.cause or error.code, error.node) == (cause, "w-1")
        assert quoted in error.message

    def test_unresponsive_host_does_not_block_the_others(
        self, sshd: Sshd, silent_port: int
    ) -> None:
        nodes = [node("silent"), node("good")]
        targets = [Target("silent", "127.0.0.1", silent_port), sshd.target("good")]
        settings = replace(NO_CHECKS, ssh_timeout=HANG_S)
        with mock.patch.object(client, "MAX_BANNER_TIMEOUT_S", 5.0), does_not_hang():
            result = gather_facts_and_check_hosts(
                SshClient(), nodes, settings, ClusterFacts(), targets, Clock()
            )
        assert (list(result.unreachable), list(result.facts)) == (["silent"], ["good"])

    def test_empty_list_of_nodes_has_no_findings(self) -> None:
        result = gather_facts_and_check_hosts(
            SshClient(), [], NO_CHECKS, ClusterFacts(), [], Clock()
        )
        assert (result.error(), result.as_dict()) == (
            None,
            {"hosts": {}, "findings": [], "unreachable": {}, "retcode": 0},
        )


class FakeMember:
    """The minion of an existing member, at its address.

    It connects for real, unless ``response`` is given.
    """

    def __init__(self, response: Any = None) -> None:
        self.response = response
        self.targets: list[tuple[str, int]] = []
        self.window = 0.0

    def run_job(
        self, minions: Iterable[str], function: str, arguments: Sequence[Any]
    ) -> Mapping[str, Any]:
        targets, self.window = arguments
        self.targets = [(address, port) for address, port in targets]
        reported = (
            {host_facts.join_host_port(target): self._connect(target) for target in self.targets}
            if self.response is None
            else self.response
        )
        return dict.fromkeys(minions, reported)

    def _connect(self, target: tuple[str, int]) -> str:
        until = time.monotonic() + self.window
        while time.monotonic() < until:
            try:
                socket.create_connection(target, 1, source_address=(MEMBER, 0)).close()
            except OSError:
                time.sleep(0.05)
            else:
                return ""
        return "no answer"


class ThreadClock(Clock, threading.local):
    """A wall clock that each thread can put forward for itself alone."""

    ahead = 0.0

    def now(self) -> float:
        return super().now() + self.ahead


@pytest.fixture
def scripts_start_together(sshd: Sshd, tmp_path: Path) -> Iterator[None]:
    """Hold the scripts of two new members until both have logged in.

    On a busy machine, one login may otherwise end after the window of the other has closed.
    """
    logins = tmp_path / "logins"
    logins.mkdir()
    wait = f"until [ $(ls {logins} | wc -l) -ge 2 ]; do sleep 0.05; done"
    sshd.force(
        f"""case "$SSH_ORIGINAL_COMMAND" in *'"listen": {{'*)
            touch {logins}/$$
            timeout {GENEROUS_S} sh -c '{wait}';;
        esac
        eval "$SSH_ORIGINAL_COMMAND"
        """
    )
    yield
    assert len(list(logins.iterdir())) >= 2, "the forced command did not recognize the scripts"


@pytest.fixture
def member() -> Iterator[None]:
    """An etcd that only listens."""
    servers = [socket.create_server((MEMBER, port)) for port in ETCD_PORTS]
    yield
    for server in servers:
        server.close()


@pytest.mark.usefixtures("member")
class TestEtcd:
    cluster = ClusterFacts(
        nodes={"boot": ExistingNode("boot", (MEMBER,))}, etcd_peers={"boot": MEMBER}
    )
    settings = replace(
        NO_CHECKS,
        ssh_timeout=GENEROUS_S,
        skip=_all_but("etcd-peers", "etcd-inbound"),
        thresholds=LIMITS,
    )

    @pytest.mark.usefixtures("scripts_start_together")
    def test_new_members_and_existing_member_reach_each_other(self, sshd: Sshd) -> None:
        nodes, peers = (
            [node("e-1", FIRST, roles.ETCD), node("e-2", SECOND, roles.ETCD)],
            FakeMember(),
        )
        result = run_preflight(sshd, nodes, self.settings, cluster=self.cluster, minions=peers)
        assert result.findings == ()
        assert sorted(set(peers.targets)) == [
            (address, port) for address in (FIRST, SECOND) for port in ETCD_PORTS
        ]
        assert peers.window == self.settings.ssh_timeout + LIMITS.etcd_window_s

    def test_result_of_existing_member_counts(self, sshd: Sshd) -> None:
        response = {f"{FIRST}:2379": "", f"{FIRST}:2380": "no answer"}
        result = run_preflight(
            sshd,
            [node("e-1", FIRST, roles.ETCD)],
            self.settings,
            cluster=self.cluster,
            minions=FakeMember(response),
        )
        [finding] = result.findings
        assert (finding.check, finding.severity, finding.found) == (
            "etcd-inbound",
            "error",
            "from boot to 2380: no answer",
        )

    @pytest.mark.slow
    def test_member_that_connects_too_late_is_unknown(self, sshd: Sshd) -> None:
        clock = ThreadClock()

        class Late(FakeMember):
            def run_job(self, *arguments: Any) -> Mapping[str, Any]:
                # The job starts only when its window is over, and then tries for a whole window.
                _, window = arguments[2]
                clock.ahead = 2 * window
                return {"boot": {f"{FIRST}:{port}": "connection refused" for port in ETCD_PORTS}}

        nodes = [node("e-1", FIRST, roles.ETCD)]
        result = run_preflight(
            sshd, nodes, self.settings, cluster=self.cluster, minions=Late(), clock=clock
        )
        assert [(finding.check, finding.severity) for finding in result.findings] == [
            ("etcd-inbound", checks_context.Severity.UNKNOWN)
        ]

    @pytest.mark.parametrize("peers", [None, FakeMember("Minion did not return")])
    @pytest.mark.slow
    def test_unresponsive_member_is_unknown(self, sshd: Sshd, peers: FakeMember | None) -> None:
        result = run_preflight(
            sshd,
            [node("e-1", FIRST, roles.ETCD)],
            self.settings,
            cluster=self.cluster,
            minions=peers,
        )
        assert [(finding.check, finding.severity) for finding in result.findings] == [
            ("etcd-inbound", checks_context.Severity.UNKNOWN)
        ]

    @pytest.mark.usefixtures("scripts_start_together")
    def test_new_members_listen_together_despite_low_parallelism(self, sshd: Sshd) -> None:
        nodes = [node("w-1"), node("e-1", FIRST, roles.ETCD), node("e-2", SECOND, roles.ETCD)]
        settings = replace(self.settings, ssh_parallel=1)
        # A script that waits must not count as hanging, which would free its slot for the other.
        with mock.patch.object(process, "HANG_THRESHOLD_S", HANG_S):
            result = run_preflight(
                sshd, nodes, settings, cluster=self.cluster, minions=FakeMember()
            )
        assert result.findings == ()
        assert list(result.facts) == ["w-1", "e-1", "e-2"]

    def test_workers_alone_need_no_member(self, sshd: Sshd) -> None:
        peers = FakeMember()
        run_preflight(sshd, [node()], self.settings, cluster=self.cluster, minions=peers)
        assert peers.targets == []

    @pytest.mark.usefixtures("scripts_start_together")
    def test_remains_of_interrupted_run_are_no_member_and_no_api_server(self, sshd: Sshd) -> None:
        endpoints = (
            Endpoint("api", "API server of e-1", FIRST, 1),
            Endpoint("artifacts", "store", FIRST, 1),
        )
        cluster = replace(
            self.cluster, etcd_peers={**self.cluster.etcd_peers, "e-1": FIRST}, endpoints=endpoints
        )
        nodes = [node("e-1", FIRST, roles.ETCD), node("e-2", SECOND, roles.ETCD)]
        before = set(threading.enumerate())
        result = run_preflight(sshd, nodes, self.settings, cluster=cluster, minions=FakeMember())
        assert result.findings == ()
        assert f"{FIRST}:1" in result.facts["e-2"]["connections"], "of the artifact store"
        assert _new_threads_have_exited(before), "nothing is left running"


def _new_threads_have_exited(before: set[threading.Thread]) -> bool:
    """Return whether every new thread has ended.

    A session's thread needs a moment to notice that the session is closed.
    """
    for thread in set(threading.enumerate()) - before:
        thread.join(timeout=GENEROUS_S)
    return set(threading.enumerate()) <= before


def test_probe_sources_come_from_the_master_configuration(sshd: Sshd, tmp_path: Path) -> None:
    opts = salt.config.master_config(None)
    opts.update(id="boot", cachedir=str(tmp_path), known_hosts_file=str(sshd.known_hosts))
    opts["metalk8s_expand"] = {"probe_sources": {"w-1": {"clock": 3600}}}
    ssh = SshSpec("127.0.0.1", sshd.port, getpass.getuser(), str(sshd.key))
    with mock.patch.object(
        preflight_hosts,
        "collect_cluster_facts",
        lambda *arguments: hosts.CLUSTER,
    ):
        settings = replace(NO_CHECKS, skip=_all_but("clock"))
        result = preflight_hosts.run_host_preflight(
            ClusterContext(opts, None),
            [replace(node(), ssh=ssh)],
            settings,
            Clock(),
            lambda *_: None,
        )  # type: ignore[arg-type]
        assert [finding.check for finding in result.findings] == ["clock"]


def test_only_a_host_with_a_kubelet_is_a_former_node(sshd: Sshd) -> None:
    former = hosts.other(1, {"minion_id": "host-1", "leftovers": ["/etc/kubernetes/kubelet.conf"]})
    respond_with(sshd, former, hosts.other(2, {"minion_id": "host-2"}))
    assert run_preflight(sshd, [good_node(1), good_node(2)]).former_nodes == {"host-1"}
