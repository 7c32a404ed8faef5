"""MetalK8s's own states verify the host key too."""

import json

import pytest

from tests.lab.clusters import runs_on
from tests.lab.hosts import on, runner
from tests.lab.imitation import BOTH_VERSIONS, installed
from tests.lab.snapshots import changes
from tests.lab.test_node_changes import ADDRESSES, PILLAR
from tests.results import read_deployment

pytestmark = [pytest.mark.slow, runs_on(*BOTH_VERSIONS)]

NODE = "worker-1"
# sshd runs this at each login. Only salt-ssh creates that directory, so the preflight is over.
SSHRC = """
if test -e /run/key-changed; then
    touch /run/logged-in
elif test -d /opt/metalk8s-expand-salt-ssh; then
    rm /etc/ssh/ssh_host_*
    ssh-keygen -A
    systemctl reload ssh.service
    sleep 1
    touch /run/key-changed
fi >/dev/null 2>&1 </dev/null
"""


@pytest.mark.parametrize("adjusts", [False, pytest.param(True, marks=pytest.mark.full)])
@changes(installed)
def test_host_whose_key_changes_after_the_preflight_gets_no_login(adjusts):
    nodes = {NODE: {"profile": "worker", "address": ADDRESSES[NODE]}}
    declaration = {"adjust_deployment": adjusts, "nodes": nodes}
    on("bootstrap", "tee", PILLAR, stdin=json.dumps({"metalk8s_expand": declaration}))
    on(NODE, "tee", "/etc/ssh/sshrc", stdin=SSHRC)

    code, report, _ = runner("expand", NODE)

    assert code == 8, report
    on(NODE, "test", "-e", "/run/key-changed")
    on(NODE, "test", "!", "-e", "/run/logged-in")
    error = read_deployment(report, NODE)["error"]
    assert (error["code"], error["cause"]) == ("orchestration-failed", "host-key-changed"), error
