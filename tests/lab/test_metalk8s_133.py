"""Install the archive for Salt 3002 on an imitation of MetalK8s 133, use it, and upgrade to 134.

The master and the minions run Salt 3002.9 on Python 3.6. In ``make test-full``, some tests of the
imitation of 134 also run on this one.
"""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from tests.advice import extract_command
from tests.lab import archive, contracts, disruption, recorder
from tests.lab.clusters import runs_on
from tests.lab.hosts import (
    ENVIRONMENT,
    PILLAR,
    get,
    inside,
    is_true,
    kill_master,
    lab,
    names,
    on,
    restart_master,
    run_successfully,
    runner,
    running,
    until,
    wait_for_minions,
)
from tests.lab.imitation import (
    METALK8S_133,
    METALK8S_134,
    assert_host_is_hardened,
    assert_host_is_reset,
    assert_packages_are_locked,
    expand_and_check_adjustments,
    installed,
    list_proxied_servers,
    members,
    passes_upgrade_check,
    read_ingress_addresses,
    run_upgrade_jobs,
)
from tests.lab.members import voters
from tests.lab.preparation import prepare_and_check
from tests.lab.removals import list_minion_keys
from tests.lab.snapshots import changes, keeps, new_cluster, snapshot
from tests.lab.test_hardened_hosts import list_errors
from tests.lab.test_reboot import read_boot_id, serve_states

pytestmark = runs_on(METALK8S_133)

INFRA = "infra-1"
# worker-1 stays blank until the upgrade.
WORKER = "worker-2"
REPLACEMENT = ("replace_node", "cp-1", "new=cp-2")
REMOVED = ("cp-2", INFRA, WORKER)
VERSION_LABEL = "metalk8s.scality.com/version"


@snapshot(installed)
def prepared(cluster):
    declare_worker_and_record_events()
    run_successfully("prepare", f"cp-1,{WORKER}")


@snapshot(prepared)
def expanded(cluster):
    run_successfully("expand", f"cp-1,{INFRA},{WORKER}", "probe=True")


@snapshot(expanded)
def replaced(cluster):
    undeclare_old_master()
    run_successfully(*REPLACEMENT)


@snapshot(replaced)
def emptied(cluster):
    run_successfully("remove_node", ",".join(REMOVED))


def declare_worker_and_record_events() -> None:
    entry = f"    {WORKER}: {{profile: worker, address: 10.200.0.15}}\n"
    on("bootstrap", "tee", "--append", PILLAR, stdin=entry)
    recorder.start()


def undeclare_old_master() -> None:
    pillar = yaml.safe_load(on("bootstrap", "cat", PILLAR).stdout)
    del pillar["metalk8s_expand"]["nodes"]["cp-1"]
    on("bootstrap", "tee", PILLAR, stdin=yaml.safe_dump(pillar))


def assert_minion_is_old(name: str) -> None:
    """Check that a minion runs Salt 3002.9 on Python 3.6, and has loaded every module."""
    output = inside("salt", "--out=json", name, "grains.item", "saltversion", "pythonversion")
    grains = json.loads(output.stdout)[name]
    assert (grains["saltversion"], grains["pythonversion"][:2]) == ("3002.9", [3, 6])
    log = on(name, "cat", "/var/log/salt/minion").stdout
    assert "Failed to import" not in log


@keeps(new_cluster)
def test_master_runs_salt_3002_without_the_extension() -> None:
    report = " ".join(inside("salt-run", "--versions-report").stdout.split())
    assert "Salt: 3002.9" in report
    assert "Python: 3.6.15" in report
    result = inside("salt-run", "metalk8s_expand.status", check=False)
    assert "is not available" in result.stdout + result.stderr


@changes(new_cluster, into=installed)
def test_install_ends_with_status_of_declared_nodes() -> None:
    status = METALK8S_133.install_archive().partition("$ metalk8s-expand status\n")[2]

    assert INFRA in status
    assert_minion_is_old("bootstrap")


@keeps(installed)
def test_host_needs_the_python_of_the_master() -> None:
    on(INFRA, "dnf", "install", "--assumeyes", "python3.12")

    remedy = list_errors(INFRA)["python-incompatible"]["remedy"]
    on(INFRA, "sh", "-c", extract_command(remedy), stdin="y\n")

    assert list_errors(INFRA) == {}
    lab("reset", INFRA)


@keeps(installed)
def test_disk_of_an_etcd_node_is_measured() -> None:
    findings = runner("preflight", "cp-1")[1]["findings"]

    assert ("fsync", "unknown") not in [(each["check"], each["severity"]) for each in findings]


@changes(installed, into=prepared)
def test_control_plane_host_and_worker_are_prepared() -> None:
    declare_worker_and_record_events()

    prepare_and_check("cp-1", WORKER)

    assert passes_upgrade_check(METALK8S_133)


@changes(prepared, into=expanded)
def test_control_plane_node_infra_node_and_worker_are_added() -> None:
    report = expand_and_check_adjustments(METALK8S_133, [INFRA, WORKER])

    assert "Install python36" in json.dumps(report)
    assert get("node", INFRA)["metadata"]["labels"][VERSION_LABEL] == METALK8S_133.version
    assert on(INFRA, "python3", "--version").stdout == "Python 3.6.15\n"
    assert_minion_is_old(INFRA)


@keeps(expanded)
def test_added_node_is_healthy_and_not_deployed_again() -> None:
    run_successfully("health", f"nodes={INFRA}")

    assert run_successfully("add_node", INFRA)["unchanged"] is True


@keeps(expanded)
def test_worker_is_patched_and_rebooted() -> None:
    serve_states("bootstrap", "cp-1", INFRA, WORKER)
    boot_id = read_boot_id(WORKER)

    report = run_successfully("reboot_node", WORKER, "sls=patch")

    assert not report["notes"]
    assert on(WORKER, "cat", "/root/patched").stdout == boot_id != read_boot_id(WORKER)
    run_successfully("health", f"nodes={WORKER}")


@keeps(expanded)
def test_logs_are_read_through_the_minion() -> None:
    logs = run_successfully("logs", INFRA, "lines=5")

    assert logs["over"] == "salt"
    [kubelet] = [part for part in logs["parts"] if part["part"] == "kubelet"]
    assert kubelet["lines"]


@pytest.mark.full
@pytest.mark.parametrize(("call", "released"), contracts.load_calls())
@keeps(expanded)
def test_result_has_the_keys_of_the_newest_release(call, released) -> None:
    call = [argument.replace("worker-1", INFRA) for argument in call]

    contracts.assert_result_keeps_its_keys(released, call)


@pytest.mark.full
@keeps(expanded)
def test_events_have_the_tags_and_keys_of_the_newest_release() -> None:
    contracts.assert_events_keep_their_keys()


@changes(expanded, into=replaced)
def test_master_is_replaced_under_a_new_name() -> None:
    undeclare_old_master()

    with disruption.observe(["bootstrap", WORKER]) as observed:
        run_successfully(*REPLACEMENT)

    disruption.assert_unnoticed(observed)
    nodes = ["bootstrap", "cp-2", INFRA, WORKER]
    assert names(get("nodes")) == list_minion_keys() == nodes
    assert is_true(get("node", "cp-2"), "Ready")
    assert voters() == ["bootstrap", "cp-2"]
    for name in nodes:
        assert list_proxied_servers(name) == ["10.200.0.10", "10.200.0.12"], name
    assert_host_is_reset("cp-1")
    assert run_successfully(*REPLACEMENT)["unchanged"] is True


@changes(replaced, into=emptied)
def test_two_workers_and_a_master_are_removed_in_one_run() -> None:
    with disruption.observe(["bootstrap"]) as observed:
        run_successfully("remove_node", ",".join(REMOVED))
        # Only DaemonSet Pods have this label. List them before garbage collection can hide any.
        daemons = get("pods", "--all-namespaces", "--selector=pod-template-generation")["items"]
        assert not is_true(get("node", "bootstrap"), "PodNetworkUnavailable")

    disruption.assert_unnoticed(observed)
    # The replacement of an evicted Pod may be bound to the old Node, but never starts.
    started = [pod for pod in daemons if "startTime" in pod["status"]]
    assert {pod["spec"]["nodeName"] for pod in started} == {"bootstrap"}
    assert names(get("nodes")) == list_minion_keys() == ["bootstrap"]
    assert [member["name"] for member in members()] == ["bootstrap"]
    assert list_proxied_servers("bootstrap") == read_ingress_addresses() == ["10.200.0.10"]
    for name in REMOVED:
        assert_host_is_reset(name)
        assert on(name, "systemctl", "is-active", "kubelet", "salt-minion", check=False).returncode


@pytest.mark.full
@changes(emptied)
def test_removed_host_is_added_again() -> None:
    run_successfully("expand", WORKER)

    assert is_true(get("node", WORKER), "Ready")
    assert_packages_are_locked(WORKER, METALK8S_133)
    assert_host_is_hardened(WORKER)


def kill_master_during_deployment(name: str) -> None:
    """Start to add a node, and kill the master's container as soon as the deployment has begun."""

    def has_job():
        return (running() or {}).get("nodes", {}).get(name, {}).get("job")

    with ThreadPoolExecutor(1) as pool:
        command = ("salt-run", "metalk8s_expand.expand", name)
        run = pool.submit(on, "bootstrap", *command, timeout=600, check=False)
        until("the deployment to begin", has_job)
        on("bootstrap", "pkill", "-KILL", "--full", "/opt/salt/bin/[s]alt-run")
        kill_master()
        assert run.result().returncode != 0
    on("bootstrap", "salt-master-container", "wait", timeout=150)


def upgrade_metalk8s_to_134() -> None:
    """Give the bootstrap node the Salt, image and tree of 134, and keep the extension's files."""
    # The lab of 134 overwrites these two files with an installation of its own.
    files = (archive.CONFIGURATION, "/etc/metalk8s/metalk8s-expand/top.sls")
    contents = {path: on("bootstrap", "cat", path).stdout for path in files}
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "LAB_TREE", "134")
        patch.delitem(ENVIRONMENT, "SALT_VERSION")
        lab("down")
        lab("up", timeout=3600)
    archive.put_installation_aside()
    for path, text in contents.items():
        on("bootstrap", "tee", path, stdin=text)
    archive.restart_and_sync()


@pytest.mark.full
@changes(emptied)
def test_upgrade_to_134_keeps_declaration_reports_and_interrupted_run(tmp_path) -> None:
    # The lab can upgrade only the bootstrap node.
    assert names(get("nodes")) == ["bootstrap"]
    declaration = on("bootstrap", "cat", PILLAR).stdout
    removal = run_successfully("report")
    kill_master_during_deployment("worker-1")
    interrupted = running()

    upgrade_metalk8s_to_134()
    archive.put(archive.built(tmp_path), "/root/plain")
    archive.install(installer=f"/root/plain/metalk8s-expand-{archive.VERSION}/install")

    assert "salt-run 3006" in inside("salt-run", "--version").stdout
    assert on("bootstrap", "cat", PILLAR).stdout == declaration
    assert run_successfully("report", str(removal["id"]))["nodes"] == removal["nodes"]
    assert running()["run"] == interrupted["run"]
    assert running()["nodes"]["worker-1"]["job"] == interrupted["nodes"]["worker-1"]["job"]

    run_successfully("expand", "worker-1", "wait_s=120")

    node = get("node", "worker-1")
    assert is_true(node, "Ready")
    assert node["metadata"]["labels"][VERSION_LABEL] == "134.0.0"
    assert running() is None


def add_archive_of_134() -> None:
    """Serve the states of 133 under the new name too. Only the extension's files matter here."""
    path = "/etc/salt/master.d/99-metalk8s-roots.conf"
    roots = yaml.safe_load(on("bootstrap", "cat", path).stdout)
    for by_saltenv in roots.values():
        by_saltenv[METALK8S_134.saltenv] = list(by_saltenv[METALK8S_133.saltenv])
    on("bootstrap", "tee", path, stdin=json.dumps(roots))
    restart_master("bootstrap")


def work_after_the_precheck() -> None:
    add_archive_of_134()
    run_successfully("plan")
    inside("salt-run", *archive.SYNC)
    code, result, _ = runner("plan")
    assert code == 1
    archive.install(installer=result["error"]["commands"][0])

    inside("salt-run", *archive.SYNC)
    inside("salt", "*", *archive.SYNC)

    run_successfully("health", f"{INFRA},{WORKER}")
    assert run_successfully("remove_node", INFRA)["versions"]["salt"] == "3002.9"
    assert_minion_is_old(WORKER)


def work_after_an_interruption() -> None:
    upgrade_metalk8s_to_134()
    lab("stop", "cp-1")
    wait_for_minions(WORKER)

    code, result, _ = runner("expand", WORKER)

    assert code == 5
    assert f"/srv/scality/{METALK8S_134.saltenv}/upgrade.sh" in result["error"]["text"]
    assert run_successfully("logs", WORKER, "lines=5")["over"] == "salt"
    assert run_successfully("remove_node", WORKER)["versions"]["salt"].startswith("3006")


def add_prepared_and_wiped_hosts() -> None:
    """The prepared host is off while the upgrade sends its jobs to all minions."""
    run_upgrade_jobs()
    lab("start", "cp-1")
    on("cp-1", "systemctl", "is-system-running", "--wait", check=False)

    code, _, process = runner("expand", f"cp-1,{INFRA}", timeout=1800)

    assert code == 0
    # A job that is lost in the upgrade of Salt would make the run repeat a step.
    assert "retrying" not in process.stderr
    for name in ("cp-1", INFRA):
        assert "-upgrade" in on(name, "journalctl", "--unit", "metalk8s-salt-minion-*").stdout
        assert get("node", name)["metadata"]["labels"][VERSION_LABEL] == METALK8S_134.version
        assert_packages_are_locked(name, METALK8S_134)
        assert "3006" in inside("salt", name, "test.version").stdout


@pytest.mark.full
@changes(prepared)
def test_extension_works_at_every_point_of_an_upgrade() -> None:
    run_successfully("expand", f"{INFRA},{WORKER}")

    work_after_the_precheck()
    work_after_an_interruption()
    add_prepared_and_wiped_hosts()
