"""Make the imitation's Salt master unready or slow, or its repositories unready."""

from __future__ import annotations

import json
from contextlib import contextmanager

from tests.lab.hosts import get, is_true, kubectl, on, until

POD = ("pod", "salt-master-bootstrap", "--namespace=kube-system")
# The kubelet's probe of salt-api then fails, while Salt keeps working.
PROBE_RULE = ("INPUT", "--protocol=tcp", "--dport=4507", "--jump=REJECT")
# Requests are distributed in turn, so this gives each of the twelve workers a pillar to compile.
REQUEST_PILLARS = """
import salt.client
client = salt.client.LocalClient()
for _ in range(12):
    client.cmd_async("bootstrap", ["test.sleep", "pillar.items"], [[3], []])
"""


def is_master_ready() -> bool:
    return is_true(get(*POD), "Ready")


@contextmanager
def unready_master():
    on("bootstrap", "iptables", "--insert", *PROBE_RULE)
    try:
        until("the master's Pod to be unready", lambda: not is_master_ready())
        yield
    finally:
        on("bootstrap", "iptables", "--delete", *PROBE_RULE)


@contextmanager
def unready_repositories():
    def move_address(source, target):
        patch = [{"op": "move", "from": f"/subsets/0/{source}", "path": f"/subsets/0/{target}"}]
        endpoints = ("endpoints", "repositories", "--namespace=kube-system")
        kubectl("patch", *endpoints, "--type=json", f"--patch={json.dumps(patch)}")

    move_address("addresses", "notReadyAddresses")
    try:
        yield
    finally:
        move_address("notReadyAddresses", "addresses")


def stall_workers(seconds: int) -> None:
    on("bootstrap", "/opt/salt/bin/python", "-c", REQUEST_PILLARS)
    on("bootstrap", "touch", f"--date={seconds} seconds", "/etc/metalk8s/stall-until")
