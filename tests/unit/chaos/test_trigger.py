"""Test the triggers of faults with real lines of the event log."""

from __future__ import annotations

import json
import threading
import time

import pytest

from tests.chaos import trigger
from tests.chaos.cases import boundaries
from tests.chaos.event_log import Board
from tests.chaos.trigger import Trigger
from tests.timing import GENEROUS_S, HANG_S, does_not_hang

NODE, PREPARED, ETCD, PROXY = (
    "metalk8s.roles.node",
    "metalk8s.roles.prepared",
    "metalk8s.roles.etcd",
    "metalk8s_expand_host.apiserver_proxy",
)


def event(tag: str, **data: object) -> str | None:
    return trigger.event_line(f"{tag}\t{json.dumps({'_stamp': '2026', **data})}")


def sls(what: str, *mods: str, node: str = "cp-2") -> str | None:
    words = [
        ",".join(mods),
        {
            "__kwarg__": True,
            "saltenv": "metalk8s-2.0.0-dev",
            "pillar": {"orchestrate": {"epoch": 7}},
        },
    ]
    if what == "new":
        return event("salt/job/2026/new", fun="state.sls", minions=[node], arg=words, tgt=[node])
    return event(f"salt/job/2026/ret/{node}", fun="state.sls", id=node, fun_args=words)


LINES = {
    "looking": "step node=cp-2 name=check_ssh event=started",
    "snapshot": "[00:02] cluster  snapshot: saving a snapshot of etcd member bootstrap",
    "prepare": "step node=cp-2 name=prepare event=job job=20261123010203",
    "key-accepted": event("salt/auth", act="accept", id="cp-2", result=True),
    "minion-started": event("salt/minion/cp-2/start", id="cp-2", data="Minion cp-2 started"),
    "role-prepared": sls("new", PREPARED),
    "role-prepared-done": sls("ret", PREPARED),
    "prepared": "step node=cp-2 name=prepare event=done seconds=20.0",
    "health": "step node=cp-2 name=health event=started",
    "register": "step node=cp-2 name=register event=started",
    "registered": "step node=cp-2 name=register event=done seconds=0.5",
    "deploy": "step node=cp-2 name=deploy event=job job=20261123010203",
    "ca-told": event(
        "salt/job/2026/new", fun="saltutil.refresh_pillar", minions=["bootstrap"], arg=[]
    ),
    "role-etcd": sls("new", NODE, ETCD, "metalk8s.roles.master"),
    "learner-added": "cp-2 learner",
    "learner-started": "cp-2 started",
    "promoted": "cp-2 voter",
    "role-etcd-done": sls("ret", NODE, ETCD, "metalk8s.roles.master"),
    "proxies": event("salt/job/2026/new", fun=PROXY, minions=["bootstrap", "cp-1"], arg=[]),
    "proxies-done": event("salt/job/2026/ret/bootstrap", fun=PROXY, id="bootstrap", fun_args=[]),
    "deployed": "step node=cp-2 name=deploy event=done seconds=40.0",
    "verify": "step node=cp-2 name=verify event=started",
    "verified": "step node=cp-2 name=verify event=done seconds=1.0",
    "uncordoned": "step node=cp-2 name=uncordon event=done seconds=0.1",
}


def test_boundary_line_matches_only_its_own_trigger() -> None:
    places = boundaries("cp-2")
    assert list(LINES) == list(places)
    for name, line in LINES.items():
        source = places[name].source
        matched = [
            other
            for other, moment in places.items()
            if moment.source == source and moment.matches(source, line or "")
        ]
        assert matched == [name]


@pytest.mark.parametrize("name", LINES)
def test_boundary_line_does_not_match_other_node(name: str) -> None:
    moment = boundaries("cp-1")[name]
    if name not in ("snapshot", "ca-told", "proxies", "proxies-done"):
        assert not moment.matches(moment.source, LINES[name] or "")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "salt/auth",
        "salt/auth\tno JSON",
        "salt/auth\t[]",
        "minion/refresh/cp-2\t{}",
        event("salt/run/2026/new", fun="runner.x") or "",
        "salt\t{}",
    ],
)
def test_irrelevant_event_is_omitted(text: str) -> None:
    assert trigger.event_line(text) is None


@pytest.mark.heavy
def test_board_waits_for_the_line_and_its_delay() -> None:
    board, since = Board(), time.monotonic()
    threading.Timer(0.2, board.add, ("member", "cp-2 voter")).start()
    assert board.wait(Trigger("member", "^cp-2 voter$", 0.3), since, HANG_S)
    assert 0.45 < time.monotonic() - since < GENEROUS_S


def test_board_ignores_lines_before_the_start() -> None:
    board = Board()
    board.add("runner", "x")
    assert not board.wait(Trigger("runner", "x"), time.monotonic(), 0.1)
    assert board.wait(Trigger("runner", "x"), 0.0, 0.1)


def test_board_stops_waiting_when_the_run_has_ended() -> None:
    started = time.monotonic()
    with does_not_hang():
        assert not Board().wait(Trigger("runner", "x"), started, HANG_S, lambda: True)
        assert Board().wait(trigger.after(HANG_S), started, HANG_S, lambda: True), (
            "the moment after the end is one, too"
        )


def test_board_writes_lines_to_its_log(tmp_path: object) -> None:
    from pathlib import Path

    path = Path(str(tmp_path)) / "heard.log"
    Board(path).add("runner", "x y")
    assert path.read_text().split()[1:] == ["runner", "x", "y"]


def test_trigger_text_describes_the_moment() -> None:
    assert str(trigger.after(2.5)) == "2.5 s after the start"
    assert str(Trigger("member", "x", 1)) == "1.0 s after member /x/"
    assert str(Trigger("member", "x")) == "member /x/"
