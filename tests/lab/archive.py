"""Install the archive from ``make bundle`` on the lab's bootstrap node, as an operator would."""

from __future__ import annotations

import base64
from pathlib import Path

from bundle import build
from tests.lab.hosts import REPOSITORY, SALTENV, inside, on, restart_master

VERSION = build.read_version(REPOSITORY)
INSTALL = f"/root/metalk8s-expand-{VERSION}/install"
THEIRS = f"/srv/scality/{SALTENV}/salt"
BASE = "/etc/salt/metalk8s-expand"
CONFIGURATION = "/etc/salt/master.d/zz-metalk8s-expand.conf"
LAUNCHER = "/usr/bin/metalk8s-expand"
ASIDE = "/root/aside"
SYNC = ("saltutil.sync_all", f"saltenv={SALTENV}")
# The lab's files that ./install would replace. The declaration stays: it belongs to the operator.
LAB_FILES = "salt minions pillar/top.sls"


def restart_and_sync() -> None:
    """Apply the current configuration to the master and its minion."""
    restart_master("bootstrap")
    inside("salt-run", "fileserver.clear_file_list_cache", f"saltenv={SALTENV}")
    inside("salt-run", *SYNC)
    on("bootstrap", "salt", "bootstrap", *SYNC, timeout=300)


def put_installation_aside() -> None:
    """Move the lab's installation away, leaving only the MetalK8s stand-in on the master."""
    # The external pillar stands in for MetalK8s's, so keep a copy in the MetalK8s tree.
    script = f"""
        rm -rf {ASIDE}; mkdir -p {ASIDE}/pillar; cp -a {BASE}/salt/_pillar {THEIRS}/
        for name in {LAB_FILES}; do test ! -e {BASE}/$name || mv {BASE}/$name {ASIDE}/$name; done
        mv {CONFIGURATION} {ASIDE}/
        test ! -e {LAUNCHER} || mv {LAUNCHER} {ASIDE}/
        echo 'runtime-endpoint: unix:///run/containerd/containerd.sock' > /etc/crictl.yaml
    """
    on("bootstrap", "sh", "-ec", script)


def built(directory: Path) -> Path:
    """Build the archive from this working tree, and return its path."""
    build.main([str(directory)])
    [archive] = directory.glob("*.tar.gz")
    return archive


def put(archive: Path, directory: str = "/root") -> None:
    """Copy an archive to the bootstrap host and extract it."""
    text = base64.b64encode(archive.read_bytes()).decode()
    script = f"mkdir -p {directory}; base64 -d | tar xz -C {directory}"
    on("bootstrap", "sh", "-ec", script, stdin=text)


def install(*arguments: str, code: int = 0, installer: str = INSTALL) -> str:
    """Run the installer on the bootstrap host; return what it prints."""
    result = on("bootstrap", installer, *arguments, timeout=900, check=False)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr
