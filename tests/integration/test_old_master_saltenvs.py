"""On Salt 3002, ``install`` works and ``status`` reports each saltenv, even if one is broken."""

from __future__ import annotations

import os
import shutil

import pytest

from bundle import build_3002
from tests.functional.bootstrap_host import OLD_VERSION, roots
from tests.integration import old_master
from tests.integration.old_master import SALTENV

BROKEN_VERSION = "128.0.99"
BROKEN = f"metalk8s-{BROKEN_VERSION}"
DEPLOYMENT = "/srv/scality/{}/salt/metalk8s/orchestrate/deploy_node.sls"
KILL = """
Kill kube-controller-manager on all master nodes:
  salt.function:
    - name: ps.pkill
    - tgt: boot
    - kwarg: {pattern: kube-controller-manager}
"""

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for namespaces"),
    pytest.mark.full,
]


def test_broken_saltenv_affects_neither_the_commands_nor_another_saltenv(programs, tmp_path):
    with old_master.started(build_3002.build(tmp_path), programs, tmp_path) as master:
        host = master.host
        shutil.copytree(host.path(f"/srv/scality/{SALTENV}"), host.path(f"/srv/scality/{BROKEN}"))
        host.path(DEPLOYMENT.format(SALTENV)).write_text(KILL)
        host.path(DEPLOYMENT.format(BROKEN)).write_text("{% endif %}" + KILL)
        both_roots = roots(BROKEN_VERSION, OLD_VERSION)
        host.path("/etc/salt/master.d/99-metalk8s-roots.conf").write_text(both_roots)

        installation = host.run(master.installer, timeout=900)
        code, status = master.run("metalk8s_expand.status", "verbose=True")

    assert installation.returncode == 0, installation.stdout + installation.stderr
    assert (code, status["nodes"]) == (0, {})
    found = status["saltenvs"]
    assert found[SALTENV]["adjustments"]["controller_manager"] == "applies", found
    assert found[BROKEN]["adjustments"]["controller_manager"] == "unavailable", found
    assert (found[SALTENV]["known"], found[BROKEN]["known"]) == (True, False)
