"""Install the archive that ``make bundle`` builds on a master without this extension."""

from __future__ import annotations

import json
import os
import re
import tempfile
from pathlib import Path

import pytest

from bundle import build
from tests.lab.archive import (
    BASE,
    CONFIGURATION,
    INSTALL,
    VERSION,
    built,
    install,
    put,
    put_installation_aside,
    restart_and_sync,
)
from tests.lab.hosts import REPOSITORY, SALTENV, inside, kubectl, on, runner, until
from tests.lab.snapshots import changes, keeps, new_cluster, snapshot

PILLAR = "/etc/metalk8s/metalk8s-expand"
SETTINGS = "/etc/salt/master.d/zz-metalk8s-expand-settings.conf"

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(
        os.environ.get("LAB_INSTALL", "synced") != "synced",
        reason="the wheel and the archive are two ways to install",
    ),
]


@snapshot(new_cluster)
def bare(cluster):
    """The master has only the MetalK8s stand-in, and the archive is extracted."""
    put_installation_aside()
    with tempfile.TemporaryDirectory() as directory:
        put(built(Path(directory)))
    restart_and_sync()


@snapshot(bare)
def installed(cluster):
    install()


@snapshot(installed)
def uninstalled(cluster):
    install("--uninstall")


@keeps(installed)
def test_overwrite_keeps_the_reactor_of_an_operator_and_it_stores_requests() -> None:
    tag = "metalk8s/expand/add"
    reaction = f"salt://metalk8s/reactor/metalk8s_expand_add.sls?saltenv={SALTENV}"
    reactor = f"reactor:\n  - {tag}:\n      - {reaction}\n"
    on("bootstrap", "tee", "--append", CONFIGURATION, stdin=reactor)
    before = on("bootstrap", "cat", CONFIGURATION).stdout

    def is_requested() -> bool:
        # The reactor starts some time after the master responds.
        inside("salt-run", "event.send", tag, json.dumps({"node": "worker-1"}))
        return [row["node"] for row in runner("status")[1]["queue"]] == ["worker-1"]

    try:
        assert f"would replace {CONFIGURATION}" in install("--check", "--overwrite")
        inside("salt-run", "--async", "test.sleep", "90")
        install("--overwrite", code=9)
        assert on("bootstrap", "cat", CONFIGURATION).stdout == before
        until("the runner", lambda: "test.sleep" not in on("bootstrap", "ps", "-eo", "args").stdout)
        install("--overwrite")
        until("the request", is_requested)
        on("bootstrap", "sh", "-c", f"test -s {BASE}/{VERSION}-*/expand-rbac.yaml.j2")
    finally:
        on("bootstrap", "rm", "-rf", SETTINGS, f"{BASE}/saved")
        restart_and_sync()
        stored = ("--namespace=kube-system", "configmap", "metalk8s-expand-queue")
        kubectl("delete", *stored, "--ignore-not-found")


@changes(installed)
def test_installer_killed_after_restart_is_completed(tmp_path: Path) -> None:
    """Upgrade to a different build, and kill the installer as soon as its file is in place."""
    changed = build.collect_files(REPOSITORY)
    changed["salt/metalk8s_expand/upgrade.sls"] = b"{}\n"
    path = tmp_path / "upgrade.tar.gz"
    path.write_bytes(build.pack_archive(REPOSITORY, changed))
    before = on("bootstrap", "cat", CONFIGURATION).stdout
    # The directory of the installed archive, which has the digest of its content in its name.
    [tree] = re.findall(rf'"({BASE}/[^"]+/salt)"', before)[:1]
    put(path)
    # MetalK8s's API starts deployments in the same way.
    inside("salt-run", "--async", "test.sleep", "45")
    assert "test.sleep, job" in install(code=9)
    until("the runner", lambda: "test.sleep" not in on("bootstrap", "ps", "-eo", "args").stdout)
    script = f"""
        {INSTALL} >/dev/null 2>&1 & installer=$!
        for i in $(seq 3000); do
            grep -qF '{tree}' {CONFIGURATION} || break; sleep 0.1
        done
        kill -KILL $installer
    """
    on("bootstrap", "sh", "-c", script, timeout=400)
    assert "nothing to do" not in install()
    assert "nothing to do" in install()
    after = on("bootstrap", "cat", CONFIGURATION).stdout
    assert after != before
    trees = on("bootstrap", "sh", "-c", f"ls -d {BASE}/{VERSION}-*").stdout.split()
    assert len(trees) == 1
    assert trees[0] in after
    on("bootstrap", "test", "-e", f"{trees[0]}/salt/metalk8s_expand/upgrade.sls")


@changes(installed, into=uninstalled)
def test_uninstall_leaves_declaration_and_nothing_else() -> None:
    output = install("--uninstall")
    assert "metalk8s-expand is uninstalled" in output
    assert on("bootstrap", "ls", BASE).stdout.split() == ["pillar"]
    assert on("bootstrap", "ls", PILLAR).stdout.split() == ["metalk8s_expand.sls", "top.sls"]
    result = inside("salt-run", "metalk8s_expand.status", check=False)
    assert "is not available" in result.stdout + result.stderr
    result = on("bootstrap", "salt", "bootstrap", "metalk8s_expand_host.certificates", check=False)
    assert "is not available" in result.stdout
    assert "nothing to do" in install("--uninstall")


@changes(uninstalled)
def test_declaration_of_backup_is_assigned_to_new_master() -> None:
    """MetalK8s's restore brings back /etc/metalk8s, and nothing below /etc/salt."""
    script = f"""
        rm -r {BASE}; mkdir /root/backup
        for file in {PILLAR}/*; do cp -a "$(readlink -f "$file")" /root/backup/; done
        rm -r {PILLAR}; mv /root/backup {PILLAR}
        sed -i 's/"bootstrap_master"/"lost_master"/' {PILLAR}/top.sls
        grep lost_master {PILLAR}/top.sls
    """
    on("bootstrap", "sh", "-ec", script)
    assert "worker-1" in install()
    plan = json.loads(inside("salt-run", "--out=json", "metalk8s_expand.plan").stdout)
    assert plan["digest"]
