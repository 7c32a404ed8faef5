"""Install an archive of ``make bundle`` on the lab's bootstrap node, as an operator does."""

from __future__ import annotations

import base64
from pathlib import Path

from bundle import build
from tests.lab.hosts import REPOSITORY, SALTENV, inside, on, restart_master

VERSION = build.version(REPOSITORY)
INSTALL = f"/root/metalk8s-expand-{VERSION}/install"
THEIRS = f"/srv/scality/{SALTENV}/salt"
BASE = "/etc/salt/metalk8s-expand"
CONFIGURATION = "/etc/salt/master.d/zz-metalk8s-expand.conf"
ASIDE = "/root/aside"
SYNC = ("saltutil.sync_all", f"saltenv={SALTENV}")
# What the lab has put where ./install puts the same. The declaration stays: it is the operator's.
OWN = "salt minions pillar/top.sls"


def restart_and_sync() -> None:
    """Let the master and its minion have what the configuration now gives them."""
    restart_master("bootstrap")
    inside("salt-run", "fileserver.clear_file_list_cache", f"saltenv={SALTENV}")
    inside("salt-run", *SYNC)
    on("bootstrap", "salt", "bootstrap", *SYNC, timeout=300)


def put_installation_aside() -> None:
    """Move the lab's installation, so that the master has MetalK8s's stand-in alone."""
    # The external pillar stands for that of MetalK8s, so it stays, in MetalK8s's tree.
    script = f"""
        rm -rf {ASIDE}; mkdir -p {ASIDE}/pillar; cp -a {BASE}/salt/_pillar {THEIRS}/
        for name in {OWN}; do test ! -e {BASE}/$name || mv {BASE}/$name {ASIDE}/$name; done
        mv {CONFIGURATION} {ASIDE}/
        echo 'runtime-endpoint: unix:///run/containerd/containerd.sock' > /etc/crictl.yaml
    """
    on("bootstrap", "sh", "-ec", script)


def built(directory: Path) -> Path:
    """Return the archive of this tree."""
    build.main([str(directory)])
    [archive] = directory.glob("*.tar.gz")
    return archive


def put(archive: Path, directory: str = "/root") -> None:
    """Lay out an archive on the bootstrap host."""
    text = base64.b64encode(archive.read_bytes()).decode()
    script = f"mkdir -p {directory}; base64 -d | tar xz -C {directory}"
    on("bootstrap", "sh", "-ec", script, stdin=text)


def install(*arguments: str, code: int = 0, installer: str = INSTALL) -> str:
    """Run the installer on the bootstrap host; return what it prints."""
    done = on("bootstrap", installer, *arguments, timeout=900, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr
