"""Rules of the queue: what is stored of any request, and when the worker tries it."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.operations.queue import rules as queue_rules
from metalk8s_expand.operations.queue.rules import (
    MAX_ATTEMPTS,
    Request,
    add_request,
    parse_node_name,
    parse_request,
    serialize_requests,
)
from metalk8s_expand.platform.errors import SettingsError

ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=5,
)


@given(ANYTHING)
def test_name_is_valid_or_refused_in_short_ascii_message(value: Any) -> None:
    try:
        name = parse_node_name(value)
    except SettingsError as error:
        assert len(error.message) < 300 + 5 * queue_rules.MAX_QUOTED_NAME_LENGTH
        assert error.message.isascii() and error.message.isprintable()
    else:
        assert (
            name == str(value)
            and len(name) <= 63
            and set(name) <= set("abcdefghijklmnopqrstuvwxyz0123456789-.")
        )


@pytest.mark.parametrize(
    "value",
    [10**5000, "a" * 10**6, "w-1\nw-2", "W-1", "localhost", "", True, b"w-1", "w-1 "],
    ids=lambda value: type(value).__name__,
)
def test_invalid_name_is_refused(value: Any) -> None:
    with pytest.raises(SettingsError, match="is refused") as caught:
        parse_node_name(value)
    assert len(caught.value.message) < 400


@given(
    st.text()
    | st.dictionaries(
        st.sampled_from(["since", "attempts", "last", "error", "node"]), ANYTHING
    ).map(str)
)
def test_damaged_line_is_still_a_request(stored: str) -> None:
    request = parse_request("w-1", stored)
    assert request.node == "w-1"
    assert request.attempts <= MAX_ATTEMPTS
    request.is_due(1e9)


@pytest.mark.parametrize(
    "stored",
    ['{"since":NaN}', '{"last":1e999}', '{"attempts":-1}', '{"attempts":Infinity}', "[]", "7"],
)
def test_invalid_numbers_reset_request(stored: str) -> None:
    assert parse_request("w-1", stored) == Request("w-1", 0.0)


@given(
    st.floats(0, 1e11), st.integers(0, MAX_ATTEMPTS), st.floats(0, 1e11),
    st.text("abc .:", max_size=queue_rules.MAX_ERROR_LENGTH).map(lambda text: " ".join(text.split())),
)  # fmt: skip
def test_request_survives_serialization(
    since: float, attempts: int, last: float, error: str
) -> None:
    request = Request("w-1", since, attempts, last, error)
    assert parse_request("w-1", serialize_requests({"w-1": request})["w-1"]) == request


def test_pauses_grow_until_request_is_parked() -> None:
    request, now, waited = Request("w-1", 1000.0), 1000.0, []
    while not request.is_parked:
        assert request.is_due(now)
        request = request.start_attempt(now).with_error("it broke")
        assert not request.is_due(now)
        if not request.is_parked:
            waited.append(request.due_at - now)
            assert not request.is_due(request.due_at - 1)
        now = request.due_at
    assert waited == [60, 120, 240, 480]
    assert not request.is_due(now + 1e9)
    assert add_request({"w-1": request}, "w-1", now)["w-1"] is request, (
        "an event does not try again what has failed"
    )
    assert add_request({"w-1": request}, "w-1", now, retry=True)["w-1"].is_due(now)


def test_clock_set_back_does_not_delay_request() -> None:
    assert Request("w-1", 9000.0, 1, 9000.0, "it broke").is_due(100.0)


def test_error_is_stored_short_and_in_ascii() -> None:
    request = Request("w-1", 0.0).with_error("line 1\nline 2 \x1b[2J é" + "x" * 1000)
    assert len(request.error) == queue_rules.MAX_ERROR_LENGTH
    assert request.error.isascii() and "\n" not in request.error
    thousand = {
        f"{number:063d}": Request(f"{number:063d}", 1e9, 5, 1e9, request.error)
        for number in range(2500)
    }
    assert len(serialize_requests(thousand)) == 2500
    with pytest.raises(SettingsError, match="is full"):
        serialize_requests({f"{number:063d}": request for number in range(10_000)})
