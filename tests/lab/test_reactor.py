"""Add nodes on events of a minion, and follow the run on the master's event bus."""

from __future__ import annotations

import json
import shlex
import time
from typing import Any

import pytest

from tests.lab import recorder
from tests.lab.hosts import (
    EXEC,
    PILLAR,
    SALTENV,
    get,
    is_true,
    kill_master,
    kubectl,
    names,
    on,
    restart_master,
    runner,
    until,
)
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.standalone import worker_added_again

NODE, ADDRESS, SENDER = "worker-3", "10.200.0.16", "worker-1"
# The node name in the events that test whether the reactor is running.
EARLY = "Is the reactor there?"
TAG = "metalk8s/expand/add"
SNIPPET = "/etc/salt/master.d/metalk8s_expand.conf"
CONFIGURATION = f"""
reactor:
  - {TAG}:
      - salt://metalk8s/reactor/metalk8s_expand_add.sls?saltenv={SALTENV}
schedule:
  metalk8s_expand_work:
    function: metalk8s_expand.work
    seconds: 15
    maxrunning: 1
"""
SEND = f"""
import json, sys
import salt.client
caller = salt.client.Caller()
for data in json.load(sys.stdin):
    assert caller.cmd("event.send", "{TAG}", data)
"""
HOSTILE: list[Any] = [
    {}, {"node": None}, {"node": True}, {"node": 7}, {"node": [NODE]}, {"node": {NODE: 1}}, {"node": ""}, {"node": "a" * 100_000},
    *({"node": text} for text in (
        "nobody", "{{ salt['cmd.run']('touch /tmp/pwned') }}", "$(touch /tmp/pwned)", "`touch /tmp/pwned`", f"{NODE}; reboot",
        f"{NODE}\n  x:\n    local.cmd.run: []", "!!python/object/apply:os.system ['touch /tmp/pwned']", "#!py", f"{NODE} retry=True",
        "\u202eworker", "W\u00f6rker", "../../etc/passwd", f"{NODE}\u0000",
    )),
    {"node": "worker-9", "address": "10.200.0.19", "profile": "control-plane", "roles": ["master"], "fun": "cmd.run"},
]  # fmt: skip


# Any expanded cluster would do. This one is running anyway, which saves a restore.
@snapshot(worker_added_again)
def reacting(cluster):
    """The master has the documented configuration, and one more blank host is declared."""
    entry = f"    {NODE}:\n      profile: worker\n      address: {ADDRESS}\n"
    on("bootstrap", "tee", "--append", PILLAR, stdin=entry)
    on("bootstrap", "tee", SNIPPET, stdin=CONFIGURATION)
    restart_master(*names(get("nodes")))


def send(events: list[Any]) -> None:
    """Send events from a minion, one after another."""
    on(SENDER, "tee", "/root/send.py", stdin=SEND)
    on(SENDER, "/opt/salt/bin/python3", "/root/send.py", stdin=json.dumps(events), timeout=300)


@pytest.fixture(autouse=True)
def wait_for_reactor() -> None:
    """Wait until the restarted master reacts to events.

    The reactor starts some time after the master responds, and Salt does not queue events for it.
    """

    def reacts() -> bool:
        send([{"node": EARLY}])
        time.sleep(3)
        return refusals("-c", EARLY) > before

    before = refusals("-c", EARLY)
    until("the reactor to refuse an event", reacts, 180)


def requests() -> list[dict[str, Any]]:
    queue: list[dict[str, Any]] = runner("status", "certificates=False")[1]["queue"]
    return queue


def reports() -> set[str]:
    """Return the file names of the stored reports."""
    return set(
        on(
            "bootstrap",
            "sh",
            "-c",
            "ls /var/cache/salt/master/metalk8s_expand/ | grep '^report-.*json$'",
        ).stdout.split()
    )


def refusals(*pattern: str) -> int:
    """Count the logged rejections that match these grep arguments.

    By default, count all except those caused by ``wait_for_reactor``.
    """
    lines = "grep 'refused' /var/log/salt/master"
    matching = shlex.join(["grep", *(pattern or ("-vc", EARLY))])
    return int(on("bootstrap", *EXEC, "sh", "-c", f"{lines} | {matching} || true").stdout)


@pytest.mark.full
@keeps(reacting)
def test_hostile_events_are_rejected_and_logged() -> None:
    before, nodes = refusals(), names(get("nodes"))
    send(HOSTILE)
    until("the refusals to be logged", lambda: refusals() - before >= len(HOSTILE), 120)
    assert requests() == []
    assert names(get("nodes")) == nodes
    assert on("bootstrap", "test", "-e", "/tmp/pwned", check=False).returncode != 0
    assert on(SENDER, "test", "-e", "/tmp/pwned", check=False).returncode != 0


@pytest.mark.full
@changes(reacting)
def test_hundred_events_add_node_once_although_master_is_killed() -> None:
    before = reports()
    send([{"node": NODE}] * 100)
    until("the request to be there", lambda: [row["node"] for row in requests()] == [NODE], 120)
    kill_master()
    assert_one_run_adds_the_node(before)


@changes(reacting)
def test_event_adds_the_declared_node() -> None:
    before = reports()
    send([{"node": NODE}])
    until("the request to be there", lambda: [row["node"] for row in requests()] == [NODE], 120)
    assert_one_run_adds_the_node(before)


def assert_one_run_adds_the_node(earlier_reports: set[str]) -> None:
    until("the queue to be empty", lambda: not requests(), 1500, pause=5)
    assert is_true(get("node", NODE), "Ready")
    assert not get("node", NODE)["spec"].get("unschedulable")
    [report_file] = reports() - earlier_reports
    follow(report_file.removeprefix("report-").removesuffix(".json"))


def follow(run: str) -> None:
    """Check the events of the run on the bus against its report."""
    lines = on(
        "bootstrap", "grep", "-F", f"metalk8s_expand/{run}/", recorder.EVENTS
    ).stdout.splitlines()
    events = [
        event
        for event in map(json.loads, lines)
        if event["tag"].startswith(f"metalk8s_expand/{run}/")
    ]
    tags = [event["tag"].removeprefix(f"metalk8s_expand/{run}/") for event in events]
    assert (tags[0], tags[-1]) == ("started", "ended")
    assert events[-1]["data"]["retcode"] == 0
    finished_steps = [
        event["data"]["step"] for event in events if event["data"].get("state") == "done"
    ]
    assert finished_steps[-2:] == ["verify", "uncordon"]
    assert runner("report", run)[1]["id"] == run


@pytest.mark.full
@changes(reacting)
def test_events_for_existing_node_start_no_expansion() -> None:
    def read_queue() -> str:
        queue = ("configmap", "metalk8s-expand-queue", "--namespace=kube-system")
        return kubectl("get", *queue, "--ignore-not-found", "--output=json")

    before, queue_before = reports(), read_queue()
    send([{"node": SENDER}] * 10)
    # The request may be gone before it is seen, but it leaves a new resource version.
    until("the request to be stored", lambda: read_queue() != queue_before, 120)
    until("the request to be worked off", lambda: not requests(), 300)
    assert reports() == before
