"""Test the reactor SLS in Salt's own reactor, and the extension's events on a real bus.

Event data is either passed on as plain data or rejected. It is never evaluated.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import mock
import pytest
import salt.utils.event
import salt.utils.reactor
from hypothesis import HealthCheck, given
from hypothesis import settings as limits
from hypothesis import strategies as st
from saltfactories.daemons.master import SaltMaster
from saltfactories.manager import FactoriesManager

from metalk8s_expand.platform.salt.event_bus import EventBus
from metalk8s_expand.runs.output import events
from metalk8s_expand.runs.output.events import StepState
from tests import extension, masters
from tests.timing import GENEROUS_S, does_not_hang

SLS = extension.served("reactor") / "metalk8s_expand_add.sls"
SERVED = "salt://metalk8s/reactor/metalk8s_expand_add.sls"
TAG = "metalk8s/expand/add"
# A stand-in for the runner that the reactor calls. It records its arguments.
RUNNER = """
import json
def request(*args, **kwargs):
    with open({path!r}, "a") as kept:
        kept.write(json.dumps([list(args), {{key: kwargs[key] for key in kwargs if not key.startswith("__")}}]) + "\\n")
    return {{}}
"""


@pytest.fixture(scope="module")
def called(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the file in which the runner records its arguments."""
    return tmp_path_factory.mktemp("called") / "called"


@pytest.fixture(scope="module")
def master(
    salt_factories: FactoriesManager, tmp_path_factory: pytest.TempPathFactory, called: Path
) -> SaltMaster:
    """Configure a master with the documented reactor configuration.

    It serves the reactor SLS under the documented name.
    """
    # The path of a socket must be short.
    base = tmp_path_factory.mktemp("m")
    tree = base / "tree" / "metalk8s" / "reactor"
    tree.mkdir(parents=True)
    (tree / SLS.name).write_text(SLS.read_text())
    (base / "runners").mkdir()
    (base / "runners" / "metalk8s_expand.py").write_text(RUNNER.format(path=str(called)))
    return masters.master(
        salt_factories,
        base,
        {"runner_dirs": [str(base / "runners")]},
        file_roots={"base": [str(base / "tree")], "metalk8s-2.0": [str(base / "tree")]},
        reactor=[{TAG: [SERVED]}],
        worker_threads=1,
    )


@pytest.fixture(scope="module")
def reactor(master: SaltMaster) -> salt.utils.reactor.Reactor:
    return salt.utils.reactor.Reactor({**masters.opts(master), "file_client": "local"})


@pytest.fixture(scope="module")
def running(master: SaltMaster) -> Iterator[dict[str, Any]]:
    """Start the master; return its options."""
    with master.started():
        yield masters.opts(master)


def chunks(reactor: Any, data: Any) -> list[dict[str, Any]]:
    return list(reactor.reactions(TAG, data, reactor.list_reactors(TAG)))


def asked(reactor: Any, data: Any) -> list[Any]:
    """Return the arguments of each runner call that the event would trigger."""
    reactions = chunks(reactor, data)
    assert all(
        (chunk["state"], chunk["fun"]) == ("runner", "metalk8s_expand.request")
        for chunk in reactions
    )
    assert all(
        set(chunk) <= {"state", "fun", "name", "args", "order", "__id__", "__sls__", "__env__"}
        for chunk in reactions
    )
    return [chunk["args"] for chunk in reactions]


def by_minion(node: Any) -> dict[str, Any]:
    """Return the event data of ``salt-call event.send metalk8s/expand/add node=…``."""
    return {
        "id": "worker-1",
        "tag": TAG,
        "cmd": "_minion_event",
        "pretag": None,
        "data": {"node": node, "__pub_pid": 7},
    }


def on_master(node: Any) -> dict[str, Any]:
    return {"node": node, "_stamp": "2026-01-01T00:00:00"}


SHAPES = pytest.mark.parametrize("shape", [by_minion, on_master])


@SHAPES
def test_node_name_is_passed_to_runner(reactor: Any, shape: Callable[[Any], Any]) -> None:
    assert asked(reactor, shape("worker-2")) == [[{"node": "worker-2"}]]


def test_reaction_is_served_from_named_saltenv(reactor: Any) -> None:
    reactions = reactor.reactions(TAG, on_master("w-1"), [f"{SERVED}?saltenv=metalk8s-2.0"])
    assert [chunk["args"] for chunk in reactions] == [[{"node": "w-1"}]]


def test_event_data_besides_node_is_ignored(reactor: Any) -> None:
    data = {
        **on_master("w-1"),
        "address": "192.0.2.1",
        "roles": ["master"],
        "retry": True,
        "fun": "cmd.run",
        "user": "root",
    }
    assert asked(reactor, data) == [[{"node": "w-1"}]]
    data = by_minion("w-1")
    data["data"] |= {
        "retry": True,
        "address": "192.0.2.1",
        "profile": "control-plane",
        "kwarg": {"retry": True},
    }
    assert asked(reactor, {**data, "node": "other"}) == [[{"node": "w-1"}]]


# The reactor passes these short strings on unchanged, and the runner rejects them.
HOSTILE = [
    "{{ 7 * 7 }}", "{% for x in range(9) %}{% endfor %}", "{{ salt['cmd.run']('id') }}", "#!jinja", "#!py",
    "a: b", "- a", "&a *a", "!!python/object/apply:os.system [id]", "{}", "[]", "null", "true", "012", "1e9", "---", "a\nb: c",
    "w-1\n  other:\n    local.cmd.run: []", "$(id)", "`id`", "; reboot", "| sh", "../../etc/passwd", "w-1 retry=True",
    "retry=True", "\u202ew-1", "w\u200b1", "Ünïcode", "\U0001f4a3", "w-1\x00", "\x1b[2J", "%s%n", "node", "'", '"', "\\",
]  # fmt: skip


@SHAPES
@pytest.mark.parametrize("text", HOSTILE, ids=ascii)
def test_hostile_text_stays_a_value(reactor: Any, shape: Callable[[Any], Any], text: str) -> None:
    assert asked(reactor, shape(text)) == [[{"node": text}]]


WRONG = [
    None, True, False, 7, 1.5, b"w-1", [], ["w-1"], {}, {"node": "w-1"}, {"w-1": None}, "", "a" * 64, "a" * 10_000_000,
    float("nan"), [[[[]]]],
]  # fmt: skip


@SHAPES
@pytest.mark.parametrize(
    "value", WRONG, ids=lambda value: f"{type(value).__name__} {str(value)[:9]}"
)
def test_wrong_types_and_lengths_are_rejected_and_logged(
    reactor: Any, shape: Callable[[Any], Any], value: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.ERROR):
        assert chunks(reactor, shape(value)) == []
    [line] = [record.getMessage() for record in caplog.records]
    assert "refused" in line and len(line) < 400 and line.isascii() and "\n" not in line


@pytest.mark.parametrize(
    "data", [{}, {"data": None}, {"data": "w-1"}, {"data": ["node"]}, None, "text", [], 7], ids=repr
)
def test_events_of_other_shapes_are_rejected(reactor: Any, data: Any) -> None:
    assert chunks(reactor, data) == []


TREES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@limits(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    payload=st.dictionaries(
        st.sampled_from(["node", "data", "id", "tag", "user"]) | st.text(), TREES, max_size=4
    )
)
@pytest.mark.slow
def test_only_short_text_of_random_event_reaches_runner(
    reactor: Any, payload: dict[str, Any]
) -> None:
    sent = payload.get("data", payload)
    node = sent.get("node") if isinstance(sent, dict) else None
    expected = [[{"node": node}]] if isinstance(node, str) and 0 < len(node) <= 63 else []
    assert asked(reactor, payload) == expected


@pytest.mark.slow
def test_runner_gets_unchanged_value(running: dict[str, Any], called: Path) -> None:
    """The master reacts to events of a minion."""
    sent, first = ["w-1", *HOSTILE], json.dumps([[], {"node": "first"}])
    deadline = time.monotonic() + masters.LIMIT_S

    def found() -> list[str]:
        time.sleep(0.1)
        return called.read_text().splitlines() if called.exists() else []

    with salt.utils.event.get_master_event(running, running["sock_dir"], listen=False) as bus:
        # The reactor starts listening some time after the master has started.
        while first not in found() and time.monotonic() < deadline:
            assert bus.fire_event(by_minion("first"), TAG)
            # Send few of these: on a busy machine, handling them would delay the real events.
            time.sleep(2)
        for text in sent:
            assert bus.fire_event(by_minion(text), TAG)
    while len(others := [line for line in found() if line != first]) < len(sent):
        assert time.monotonic() < deadline, others
    assert sorted(others) == sorted(json.dumps([[], {"node": text}]) for text in sent)


# Events of the extension


def test_step_event_is_received_on_bus(running: dict[str, Any]) -> None:
    with salt.utils.event.get_master_event(running, running["sock_dir"]) as listener:
        listener.get_event(wait=0.1)
        tag, payload = events.build_step_event(
            "20260101000000", "w-1", "deploy", StepState.DONE, 12.3456, "20260101000001"
        )
        assert EventBus(running).fire(tag, payload) is True
        event = listener.get_event(
            wait=GENEROUS_S, tag="metalk8s_expand/20260101000000/w-1", full=True
        )
    assert event is not None
    assert event["tag"] == "metalk8s_expand/20260101000000/w-1/deploy"
    assert {key: event["data"][key] for key in payload} == payload


def test_missing_bus_causes_no_error_and_no_long_delay(master: SaltMaster, tmp_path: Path) -> None:
    missing_bus = EventBus({**masters.opts(master), "sock_dir": str(tmp_path)})
    connect = mock.Mock(wraps=salt.utils.event.get_master_event)
    with mock.patch.object(salt.utils.event, "get_master_event", connect), does_not_hang():
        assert [missing_bus.fire("metalk8s_expand/1/started", {}) for _ in range(20)] == [
            False
        ] * 20
    assert connect.call_count == 1, "only the first event waits for the bus"
