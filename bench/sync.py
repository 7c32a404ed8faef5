"""Measure how much longer a minion's ``saltutil.sync_all`` takes with the archive installed.

Two simulated bootstrap hosts run side by side, each with a real master and minion. Only one of them
has the archive. This is done for the Salt of this Python environment, and for Salt 3002.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Iterator
from functools import partial
from importlib import metadata
from pathlib import Path

from bench.rows import LimitRow, MeasurementRow, Row, time_alternately
from bundle import build, build_3002
from tests import old_salt
from tests.functional import bootstrap_host, metalk8s_tree
from tests.functional.bootstrap_host import BootstrapHost

ROUNDS = 9
MAX_ADDED_S = 1.0
INSTALL_TIMEOUT_S = 900
SYNCED_MODULE = "/var/cache/salt/minion/extmods/modules/metalk8s_expand_host.py"


def run_benchmarks() -> Iterator[Row]:
    """Build both archives, and measure each on its version of Salt."""
    with tempfile.TemporaryDirectory() as scratch:
        base = Path(scratch)
        tree = base / "tree"
        metalk8s_tree.make(tree)
        plain = build.write_archive(build.ROOT, build.collect_files(build.ROOT), base)
        yield from _compare(f"Salt {metadata.version('salt')}", tree, plain, None)
        yield from _compare("Salt 3002", tree, build_3002.build(base), old_salt.find_programs())


def _compare(title: str, tree: Path, archive: Path, old_programs: Path | None) -> Iterator[Row]:
    version = bootstrap_host.OLD_VERSION if old_programs else bootstrap_host.VERSION
    with (
        bootstrap_host.started(tree, old_salt=old_programs) as installed,
        bootstrap_host.started(tree, old_salt=old_programs) as bare,
    ):
        _install(installed, archive)
        syncs = [partial(_sync_minion, host, version) for host in (installed, bare)]
        # The first sync may have files to copy.
        for sync in syncs:
            sync()
        with_s, without_s = time_alternately(ROUNDS, *syncs)
    yield MeasurementRow(f"{title}: sync_all with the archive", with_s)
    yield MeasurementRow(f"{title}: sync_all without it", without_s)
    yield LimitRow(f"{title}: added to sync_all", with_s - without_s, MAX_ADDED_S)


def _install(host: BootstrapHost, archive: Path) -> None:
    shutil.copy(archive, host.path("/root/archive.tar.gz"))
    host.run("tar", "xf", "/root/archive.tar.gz", "-C", "/root")
    installer = f"/root/{build.NAME}-{build.read_version(build.ROOT)}/install"
    # Its exit code is never 0 here, because the host has no API server.
    result = host.run(installer, timeout=INSTALL_TIMEOUT_S)
    if not host.path(SYNCED_MODULE).exists():
        raise RuntimeError(f"the minion did not get the extension: {result.stdout}{result.stderr}")


def _sync_minion(host: BootstrapHost, version: str) -> None:
    job = ["boot", "saltutil.sync_all", f"saltenv=metalk8s-{version}"]
    result = host.run(*host.in_container("salt", "--out=json", *job))
    if result.returncode or not isinstance(json.loads(result.stdout)["boot"], dict):
        raise RuntimeError(f"saltutil.sync_all failed: {result.stdout}{result.stderr}")
