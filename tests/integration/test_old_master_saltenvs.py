"""On Salt 3002, ``install`` works and ``status`` reports each saltenv, even if one hangs."""

from __future__ import annotations

import os
import shutil

import pytest

from bundle import build_3002
from tests.functional.bootstrap_host import OLD_VERSION, roots
from tests.integration import old_master
from tests.integration.old_master import SALTENV

# It comes first, so it would block the other saltenv if both were rendered by the same process.
HANGING_VERSION = "128.0.99"
HANGING = f"metalk8s-{HANGING_VERSION}"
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


def test_hanging_saltenv_affects_neither_the_commands_nor_another_saltenv(programs, tmp_path):
    with old_master.started(build_3002.build(tmp_path), programs, tmp_path) as master:
        host = master.host
        shutil.copytree(host.path(f"/srv/scality/{SALTENV}"), host.path(f"/srv/scality/{HANGING}"))
        host.path(DEPLOYMENT.format(SALTENV)).write_text(KILL)
        host.path(DEPLOYMENT.format(HANGING)).write_text("{% do salt.test.sleep(3600) %}" + KILL)
        both_roots = roots(HANGING_VERSION, OLD_VERSION)
        host.path("/etc/salt/master.d/99-metalk8s-roots.conf").write_text(both_roots)

        installation = host.run(master.installer, timeout=900)
        code, status = master.run("metalk8s_expand.status")

    assert installation.returncode == 0, installation.stdout + installation.stderr
    assert (code, status["nodes"]) == (0, {})
    found = status["saltenvs"]
    assert found[SALTENV]["adjustments"]["controller_manager"] == "applies", found
    assert found[HANGING]["adjustments"]["controller_manager"] == "unknown", found
    assert (found[SALTENV]["known"], found[HANGING]["known"]) == (True, False)
