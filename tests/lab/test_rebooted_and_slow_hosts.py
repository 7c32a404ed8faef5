"""Reboot a host during its jobs, and delay the responses of a minion."""

import json

import pytest

from tests.lab import crashes
from tests.lab.clusters import runs_on
from tests.lab.hosts import on, run_successfully
from tests.lab.imitation import BOTH_VERSIONS, installed
from tests.lab.snapshots import changes

pytestmark = pytest.mark.full

NODE = "worker-1"
SLOW_PING = """
mkdir -p /opt/slow/modules
printf 'import time\\ndef ping():\\n    time.sleep(15)\\n    return True\\n' >/opt/slow/modules/test.py
echo 'module_dirs: [/opt/slow]' >/etc/salt/minion.d/slow.conf
systemctl restart salt-minion
"""


@runs_on(*BOTH_VERSIONS)
@changes(installed)
def test_steps_are_repeated_after_a_reboot():
    # Salt itself would give up after 300 seconds. `make bench` checks the real limit.
    assert crashes.reboot(NODE, "prepare", "prepare") < 120
    assert crashes.reboot(NODE, "expand", "deploy") < 120


@runs_on(*BOTH_VERSIONS)
@changes(installed)
def test_minion_that_answers_every_ping_late_is_accepted():
    run_successfully("prepare", NODE)
    on(NODE, "sh", "-ec", SLOW_PING)

    # On Salt 3002, state.orchestrate_single passes `pillar` to the state as an argument.
    states = json.dumps({NODE: {"metalk8s_expand_key": ["accepted", {"timeout": 90}]}})
    result = on("bootstrap", "salt-run", "--out=json", "state.orchestrate_high", states).stdout

    assert '"result": true' in result
