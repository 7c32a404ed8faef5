"""The ``metalk8s-expand`` command on a real bootstrap node. ``test_guides.py`` uses it too."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.lab.hosts import kill_master, on, restart_master, until
from tests.lab.snapshots import changes, keeps, new_cluster

pytestmark = keeps(new_cluster)

MANIFESTS = "/etc/kubernetes/manifests"


def launch(*arguments):
    return on("bootstrap", "metalk8s-expand", *arguments, check=False)


@contextmanager
def stopped(pod):
    def is_running():
        return on("bootstrap", "crictl", "ps", "--quiet", f"--name=^{pod}$").stdout

    on("bootstrap", "mv", f"{MANIFESTS}/{pod}.yaml", "/root/")
    try:
        until(f"{pod} to stop", lambda: not is_running())
        yield
    finally:
        on("bootstrap", "mv", f"/root/{pod}.yaml", MANIFESTS)
        until(f"{pod} to start", is_running)


def test_error_keeps_its_exit_code_and_suggests_a_command_that_works():
    result = launch("plan", "verbos=True", "--out=json")

    assert (result.returncode, "Runner completed" in result.stderr) == (2, False)
    [command] = json.loads(result.stdout)["error"]["commands"]
    assert command.startswith("metalk8s-expand ")
    assert "verbose" in on("bootstrap", "sh", "-c", command).stdout


def test_hostname_does_not_matter():
    script = "hostname other.example.com && metalk8s-expand trees --out=json"

    assert json.loads(on("bootstrap", "unshare", "--uts", "sh", "-c", script).stdout)["library"]


@pytest.mark.full
@changes(new_cluster)
def test_runner_is_reached_without_the_api_server():
    with stopped("kube-apiserver"):
        result = launch("trees", "--out=json")
    ready = ("kubectl", "get", "--raw=/readyz")
    until("the API", lambda: on("bootstrap", *ready, check=False).returncode == 0)

    assert json.loads(result.stdout)["library"]


@pytest.mark.full
@changes(new_cluster)
def test_command_stops_with_the_container():
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(launch, "salt-run", "test.sleep", "200")
        pgrep = ("pgrep", "--full", "bin/salt-run test.sleep")
        until("salt-run to start", lambda: on("bootstrap", *pgrep, check=False).stdout)
        kill_master()
    restart_master("bootstrap")

    assert running.result().returncode == 137


@pytest.mark.full
@changes(new_cluster)
def test_stopped_master_is_reported():
    with stopped("salt-master"):
        result = launch("status")
    restart_master("bootstrap")

    assert (result.returncode, "systemctl status kubelet" in result.stderr) == (4, True)
