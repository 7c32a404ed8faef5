"""Test updating MetalK8s's API proxies: one restart at a time, within a time budget."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from typing import Any

import mock
import pytest

from metalk8s_expand.clients.salt import saltenv
from metalk8s_expand.cluster import context, metalk8s_proxies
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.manifest import IN_PROGRESS_ANNOTATION, STALE_PROXY_LABEL, VERSION_LABEL
from metalk8s_expand.runs.lock_rules import LockLostError
from tests.fakes.clock import FakeClock
from tests.fakes.kube import FakeKube
from tests.fakes.minions import FakeMinions
from tests.fakes.nodes import READY

VERSION = "134.0.0"
BUSY = ['The function "state.highstate" is running as PID 7 and was started at 2026']
FAILED = {"http_|-a_|-a_|-x": {"__id__": "Check it", "result": False, "comment": "no healthz"}}


def node(name: str, number: int, *node_roles: str, ready: bool = True) -> dict[str, Any]:
    labels = {VERSION_LABEL: VERSION, **dict.fromkeys(roles.format_label_keys(node_roles), "")}
    address = {"type": "InternalIP", "address": f"192.0.2.{number}"}
    status = {"nodeInfo": {"kubeletVersion": "v1.34.7"}, "addresses": [address]}
    return {
        "metadata": {"name": name, "labels": labels},
        "status": {**status, **(READY if ready else {})},
    }


class Site(FakeMinions):
    """Nodes with MetalK8s's proxy. Its state lists the control-plane nodes that are registered.

    A restart takes 20 seconds.
    """

    def __init__(self, clock: FakeClock, *nodes: dict[str, Any]) -> None:
        super().__init__()
        self.kube = FakeKube(*nodes)
        self.serving = [
            entry["address"]
            for item in self.kube.nodes(roles.format_label_key(roles.MASTER))
            for entry in item["status"].get("addresses", ())
        ]
        self.kube.put_slice("default", "kubernetes", {"endpoints": [{"addresses": self.serving}]})
        self.clock = clock
        self.broken: dict[str, Any] = {}
        self.restarted: list[str] = []
        self.files = {item["metadata"]["name"]: self.conf("192.0.2.1") for item in nodes}

    @staticmethod
    def conf(*addresses: str) -> str:
        listed = "".join(f"\n    server {address}:6443 weight=1;" for address in addresses)
        return f"stream {{\n  upstream apiserver {{\n    least_conn;{listed}\n  }}\n  server {{\n listen 127.0.0.1:7443;"

    def run_job(
        self,
        minions: Iterable[str],
        function: str,
        arguments: Sequence[Any],
        limit_s: float = 60.0,
    ) -> dict[str, Any]:
        names = [name for name in minions if name in self.files]
        self.asked.append((names, function, list(arguments)))
        if function == metalk8s_proxies.READ_FUNCTION:
            path, pattern = arguments
            assert path == "/var/lib/metalk8s/apiserver-proxy.conf"
            return {name: self.grep(name, pattern) for name in names}
        [name] = names
        assert arguments == [
            "metalk8s.kubernetes.apiserver-proxy",
            {"__kwarg__": True, "saltenv": f"metalk8s-{VERSION}"},
        ]
        self.clock.time += 20.0
        self.restarted.append(name)
        if name in self.broken:
            return {name: self.broken[name]} if self.broken[name] else {}
        masters = self.kube.nodes(roles.format_label_key(roles.MASTER))
        self.files[name] = self.conf(
            *(item["status"]["addresses"][0]["address"] for item in masters)
        )
        return {name: {"state": {"result": True}}}

    def grep(self, name: str, pattern: str) -> dict[str, Any]:
        """Return the job return of Salt's ``file.grep``."""
        lines = [line for line in self.files[name].splitlines() if pattern in line]
        return {"pid": 7, "retcode": 0, "stdout": "\\n".join(lines), "stderr": ""}

    def catch_up(self, may_restart=lambda name: True, failed=()) -> list[str]:
        cluster = ClusterContext({}, self.kube)
        return metalk8s_proxies.update_stale(cluster, self.clock, may_restart, failed)

    @property
    def marked(self) -> list[str]:
        return sorted(item["metadata"]["name"] for item in self.kube.nodes(STALE_PROXY_LABEL))


@pytest.fixture
def site(clock: FakeClock, patches: ExitStack) -> Callable[..., Site]:
    """Return a site of these nodes whose proxies list the bootstrap node alone."""

    def build_site(*nodes: dict[str, Any], uses_metalk8s: bool = True) -> Site:
        cluster = Site(clock, *nodes)

        own = f"metalk8s-{VERSION}"
        served = [(saltenv.ORCHESTRATION, own)]
        if not uses_metalk8s:
            served.append((saltenv.RENEWAL, own))
        files = mock.Mock(**{"saltenvs.return_value": ["base", own]})
        files.has_sls.side_effect = lambda *asked: asked in served
        patches.enter_context(
            mock.patch.object(metalk8s_proxies.minions, "Minions", return_value=cluster)
        )
        patches.enter_context(mock.patch.object(context, "FileServer", return_value=files))
        return cluster

    return build_site


BOOT = node("boot", 1, "bootstrap", "master", "etcd")
CP_1, CP_2 = node("cp-1", 2, "master", "etcd"), node("cp-2", 3, "master", "etcd")


@pytest.mark.parametrize("failure", ["no API server", "failed in this run", "unfinished"])
def test_no_proxy_restarts_for_a_master_that_failed(site, failure):
    failed_master = node("cp-1", 2, "master", "etcd")
    cluster = site(BOOT, failed_master, node("w-1", 4, "node"))
    if failure == "no API server":
        cluster.serving.remove("192.0.2.2")
    if failure == "unfinished":
        failed_master["metadata"]["annotations"] = {IN_PROGRESS_ANNOTATION: VERSION}
    # MetalK8s lists every registered master in the proxy of a node that it deploys.
    cluster.files["w-1"] = cluster.conf("192.0.2.1", "192.0.2.2")

    cluster.catch_up(failed=["cp-1"] if failure == "failed in this run" else [])

    assert cluster.restarted == []


def test_every_proxy_learns_new_api_server_and_right_ones_are_left_alone(site: Any) -> None:
    cluster = site(BOOT, CP_1, CP_2, node("w-1", 4, "node"), node("w-2", 5, "node"))
    cluster.files["cp-2"] = cluster.conf("192.0.2.1", "192.0.2.2", "192.0.2.3")
    cluster.files["w-1"] = cluster.conf("192.0.2.1", "192.0.2.2")
    # The master's node follows another control-plane node; w-2 would lose the API with boot.
    assert cluster.catch_up() == [
        "updated the list of API servers in the API proxy on cp-1, boot, w-2, w-1"
    ]
    assert cluster.restarted == ["cp-1", "boot", "w-2", "w-1"]
    assert cluster.catch_up() == []
    assert (len(cluster.restarted), cluster.marked) == (4, [])


def test_removed_api_server_leaves_every_list(site: Any) -> None:
    cluster = site(BOOT, node("w-1", 4, "node"))
    cluster.files["w-1"] = cluster.conf("192.0.2.1", "192.0.2.2")
    cluster.catch_up()
    assert cluster.restarted == ["w-1"]
    assert "192.0.2.2" not in cluster.files["w-1"]


def test_control_plane_node_without_kubelet_restarts_nothing(site: Any) -> None:
    """MetalK8s may list it before its kubelet reports an address."""
    unfinished = node("cp-1", 2, "master", "etcd", ready=False)
    unfinished["status"] = {}
    cluster = site(BOOT, unfinished, node("w-1", 4, "node"))
    cluster.files["w-1"] = cluster.conf("192.0.2.1", "192.0.2.2")
    assert cluster.catch_up() == []
    assert cluster.restarted == []


def test_unresponsive_node_is_marked_and_updated_by_next_run(site: Any) -> None:
    cluster = site(BOOT, CP_1, node("w-1", 4, "node"), node("w-2", 5, "node", ready=False))
    del cluster.files["w-1"]
    [updated, behind] = cluster.catch_up()
    assert updated.endswith("API proxy on cp-1, boot")
    assert behind.startswith("the API proxy on w-1, w-2 has an outdated list")
    assert cluster.marked == ["w-1", "w-2"]
    cluster.files["w-1"] = cluster.conf("192.0.2.1")
    assert cluster.catch_up()[0].endswith("API proxy on w-1")
    assert cluster.marked == ["w-2"]


def test_restarts_are_limited_and_go_on_with_next_run(site: Any) -> None:
    workers = [node(f"w-{number:03}", number, "node") for number in range(4, 104)]
    cluster = site(BOOT, CP_1, *workers)
    cluster.catch_up()
    assert cluster.clock.time - 1000.0 <= metalk8s_proxies.RESTART_BUDGET_S + 20.0
    done = len(cluster.restarted)
    assert 40 <= done < 50
    assert len(cluster.marked) == 102 - done
    for _ in range(2):
        cluster.catch_up()
    assert (len(cluster.restarted), cluster.marked) == (102, [])


def test_proxy_that_does_not_return_ends_restarts(site: Any) -> None:
    cluster = site(BOOT, CP_1, *(node(f"w-{number}", number, "node") for number in range(4, 9)))
    cluster.broken = {"cp-1": FAILED, "w-4": None}
    notes = cluster.catch_up()
    # The run needs the proxy of the master's node.
    assert cluster.restarted == ["cp-1", "w-4"]
    assert "failed on cp-1, state 'Check it': no healthz; on w-4: it did not return" in notes[-1]
    assert cluster.marked == ["boot", "cp-1", "w-4", "w-5", "w-6", "w-7", "w-8"]
    cluster.broken = {}
    cluster.catch_up()
    assert cluster.marked == []


def test_node_that_applies_other_states_is_updated_later(site: Any) -> None:
    cluster = site(
        BOOT, CP_1, node("w-1", 4, "node"), node("w-2", 5, "node"), node("w-3", 6, "node")
    )
    cluster.broken = dict.fromkeys(["w-1", "w-2"], BUSY)
    notes = cluster.catch_up()
    assert cluster.marked == ["w-1", "w-2"]
    assert "state.highstate" in notes[-1]


def test_stop_and_lost_lock_end_restarts(site: Any) -> None:
    cluster = site(BOOT, CP_1)
    assert "cp-1, boot has an outdated" in cluster.catch_up(lambda name: False)[0]

    def lost(name: str) -> bool:
        raise LockLostError("this run has lost the lock")

    assert "lost the lock" in cluster.catch_up(lost)[0]
    assert cluster.restarted == []


def test_cluster_without_metalk8s_is_not_queried(site: Any) -> None:
    cluster = site(BOOT, CP_1, uses_metalk8s=False)
    assert cluster.catch_up() == []
    assert cluster.asked == []


def test_error_is_note(site: Any) -> None:
    cluster = site(BOOT, CP_1)

    def fail(request: str) -> None:
        raise UnreachableError("down")

    cluster.kube.fail = fail
    assert "cannot update MetalK8s's API proxies: down" in cluster.catch_up()[0]
