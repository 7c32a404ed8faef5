"""Prepared hosts and reloaded API proxies in unusual situations, on the imitation of MetalK8s."""

from __future__ import annotations

import json

import pytest

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from tests.lab import disruption
from tests.lab.clusters import runs_on
from tests.lab.hosts import (
    PYTHON,
    get,
    is_true,
    kubectl,
    lab,
    names,
    on,
    restart_master,
    run_successfully,
    runner,
    until,
)
from tests.lab.imitation import (
    BOTH_VERSIONS,
    METALK8S_134,
    assert_host_is_reset,
    infra_added,
    installed,
    list_proxied_servers,
    passes_upgrade_check,
    read_proxy_pid,
    wait_for_used_servers,
)
from tests.lab.preparation import assert_host_only_waits, prepare_and_check
from tests.lab.proxies import NGINX_CONFIG
from tests.lab.removals import list_minion_keys
from tests.lab.snapshots import changes, keeps, snapshot

pytestmark = [pytest.mark.full, runs_on(*BOTH_VERSIONS)]

NODE = "infra-1"
API_SERVER = "10.200.0.10"
# The address of cp-1, on which no API server listens.
OLD_API_SERVER = "10.200.0.11"
# A restart of the Salt master creates its Pod from this file.
SALT_MASTER_MANIFEST = "/etc/kubernetes/static-pods/salt-master.yaml"
TEMPLATE = "salt/metalk8s/kubernetes/apiserver-proxy/files/apiserver-proxy.conf.j2"


@snapshot(installed)
def prepared(cluster):
    run_successfully("prepare", f"cp-1,cp-2,{NODE}")


def read_prepared_hosts():
    return run_successfully("status", "certificates=False")["prepared_hosts"]


def list_planned_restarts():
    return run_successfully("plan", NODE)["pending_work"].get("restart-api-proxy", [])


def upgrade_cluster(imitation, version):
    """Serve the same states as another version, and make that the cluster's version."""
    output = on("bootstrap", "salt-run", "--out=json", "config.get", "file_roots").stdout
    config = {"file_roots": {f"metalk8s-{version}": json.loads(output)[imitation.saltenv]}}
    on("bootstrap", "tee", "/etc/salt/master.d/zzz-upgrade.conf", stdin=json.dumps(config))
    annotation = f"metalk8s.scality.com/cluster-version={version}"
    kubectl("annotate", "--overwrite", "namespace", "kube-system", annotation)
    label = f"metalk8s.scality.com/version={version}"
    kubectl("label", "--overwrite", "node", "bootstrap", label)
    # A Salt master with another version than the cluster's means that the upgrade is unfinished.
    relabel = f"s/'{imitation.version}'/'{version}'/"
    on("bootstrap", "sed", "--in-place", relabel, SALT_MASTER_MANIFEST)
    restart_master(*list_minion_keys())
    pods = ("pods", "--namespace=kube-system", f"--selector=app=salt-master,{label}")
    until("the new Pod of the Salt master", lambda: names(get(*pods)))


@snapshot(infra_added)
def stale_proxy(cluster):
    """Leave the proxy as if it had been reloaded for a new master, and had missed its removal."""
    config = on(NODE, "cat", NGINX_CONFIG).stdout
    stale = config.replace(
        "least_conn;", f"least_conn;\n    server {OLD_API_SERVER}:6443 weight=1;"
    )
    on(NODE, "tee", NGINX_CONFIG, stdin=stale)
    on(NODE, "kill", "-HUP", str(read_proxy_pid(NODE)))
    kubectl("label", "node", NODE, f"{STALE_PROXY_LABEL}=true")


def apply_proxy_state():
    """Apply MetalK8s's own state, and return the IDs of the states that changed something."""
    command = ("salt", "--out=json", NODE, "state.sls", "metalk8s.kubernetes.apiserver-proxy")
    states = json.loads(on("bootstrap", *command).stdout)[NODE]
    return [key.split("_|-")[1] for key, state in states.items() if state["changes"]]


@keeps(installed)
def test_dry_run_installs_nothing():
    run_successfully("prepare", NODE, "dry_run=True")

    assert list_minion_keys() == ["bootstrap"]
    on(NODE, "test", "!", "-e", "/etc/salt")


@changes(installed, into=prepared)
def test_second_prepare_changes_nothing():
    prepare_and_check("cp-1", "cp-2", NODE)

    assert run_successfully("prepare", f"cp-1,cp-2,{NODE}")["unchanged"] is True


@keeps(prepared)
def test_early_node_would_block_an_upgrade(imitation):
    kubectl("create", "--filename=-", stdin="apiVersion: v1\nkind: Node\nmetadata: {name: cp-2}")
    try:
        assert not passes_upgrade_check(imitation)
    finally:
        kubectl("delete", "node", "cp-2")


@pytest.mark.parametrize(
    ("unit", "command", "cause"),
    [
        pytest.param("postfix", "sleep infinity", "postfix", id="check of MetalK8s"),
        pytest.param(
            "listener", f"{PYTHON} -m http.server --directory /mnt 2380", "2380", id="port"
        ),
    ],
)
@keeps(prepared)
def test_prepared_host_is_checked_again(unit, command, cause):
    on("cp-1", "systemd-run", "--collect", f"--unit={unit}", *command.split())
    try:
        code, result, _ = runner("expand", "cp-1")
    finally:
        on("cp-1", "systemctl", "stop", unit)

    assert code == 3
    assert cause in result["error"]["text"]
    assert names(get("nodes")) == ["bootstrap"]
    assert_host_only_waits("cp-1")


@changes(prepared)
def test_reboot_starts_neither_the_kubelet_nor_the_minion():
    lab("stop", "cp-1")
    lab("start", "cp-1")
    on("cp-1", "systemctl", "is-system-running", "--wait", check=False)

    assert_host_only_waits("cp-1")


@changes(prepared)
def test_remove_node_undoes_the_preparation():
    run_successfully("remove_node", "cp-1")

    assert_host_is_reset("cp-1")
    assert "cp-1" not in list_minion_keys()
    assert "cp-1" not in read_prepared_hosts()


@runs_on(METALK8S_134)
@changes(prepared)
def test_host_is_prepared_again_after_an_upgrade(imitation):
    version = f"{imitation.major}.0.1"
    # Older releases install this package, which newer ones list as a conflict.
    on(
        NODE,
        "dnf",
        "install",
        "--assumeyes",
        "--allowerasing",
        "--noplugins",
        "--setopt=obsoletes=0",
        "runc",
    )
    upgrade_cluster(imitation, version)
    assert read_prepared_hosts()[NODE]["outdated"]

    [node] = run_successfully("expand", NODE)["nodes"]

    assert "prepare" in [step["name"] for step in node["steps"]]
    assert is_true(get("node", NODE), "Ready")
    saltenv = on("bootstrap", "salt", "--out=json", NODE, "config.get", "saltenv").stdout
    assert json.loads(saltenv) == {NODE: f"metalk8s-{version}"}
    assert sorted(read_prepared_hosts()) == ["cp-1", "cp-2"]


@keeps(stale_proxy)
def test_invalid_configuration_never_reaches_the_proxy(imitation):
    before = on(NODE, "cat", NGINX_CONFIG).stdout, read_proxy_pid(NODE)
    path = f"/srv/scality/{imitation.saltenv}/{TEMPLATE}"
    template = on("bootstrap", "cat", path).stdout
    on("bootstrap", "tee", path, stdin=f"{template}unknown_directive on;\n")
    try:
        code, report, _ = runner("expand", NODE)
    finally:
        on("bootstrap", "tee", path, stdin=template)

    assert code == 8
    assert "unknown_directive" in json.dumps(report)
    assert (on(NODE, "cat", NGINX_CONFIG).stdout, read_proxy_pid(NODE)) == before


@changes(stale_proxy)
def test_next_run_reloads_the_proxy_with_the_content_that_metalk8s_renders():
    pid = read_proxy_pid(NODE)
    assert list_planned_restarts() == []

    with disruption.observe(["bootstrap", NODE], pause_s=0.02) as observed:
        run_successfully("expand", NODE)

    assert (observed.failed_connections, observed.restarts) == ([], [])
    assert list_proxied_servers(NODE) == [API_SERVER]
    assert apply_proxy_state() == []
    assert read_proxy_pid(NODE) == pid


@changes(stale_proxy)
def test_proxy_whose_file_was_renamed_is_restarted_as_planned():
    """The list returns to the one in the Pod's digest, so MetalK8s's state restarts nothing."""
    assert apply_proxy_state() == ["Configure apiserver-proxy"]
    assert OLD_API_SERVER not in on(NODE, "cat", NGINX_CONFIG).stdout
    assert OLD_API_SERVER in list_proxied_servers(NODE)
    assert list_planned_restarts() == [NODE]

    with disruption.observe(["bootstrap", NODE], pause_s=0.02) as observed:
        run_successfully("expand", NODE)

    assert {failure.partition(":")[0] for failure in observed.failed_connections} == {NODE}
    assert list_proxied_servers(NODE) == [API_SERVER]
    wait_for_used_servers(NODE, [API_SERVER])
    assert list_planned_restarts() == []
