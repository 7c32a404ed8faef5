"""Tests of minions that answer, that answer with other data, and that do not answer."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.certificates import expiry
from metalk8s_expand.certificates.collection import collect_certificates, summarize_expiry
from tests.fakes.minions import FakeMinions

ANSWER = {
    "kubelet-client": {
        "path": "/x.crt",
        "not_after": "2027-01-01T00:00:00Z",
        "seconds_left": 86400,
        "key": "fits",
    }
}


def observed(minions: FakeMinions, names: list[str]) -> dict[str, Any]:
    """Return the answers of these nodes, for which the minions run one function only."""
    found = collect_certificates(minions, names)  # type: ignore[arg-type]
    for _, function, arguments in minions.asked:
        assert (function, arguments) == ("metalk8s_expand_host.certificates", [])
    return found


@pytest.mark.parametrize(
    ("answer", "wanted"),
    [
        (None, "its minion does not answer the master"),
        (False, "its minion does not answer the master"),
        ("'metalk8s_expand_host.certificates' is not available.", "salt a saltutil.sync_all"),
        (
            "The minion function caused an exception: Traceback (most recent call last):\n"
            "  File x\nOSError: it broke\nin two lines",
            "its minion answers: OSError: it broke in two lines",
        ),
        ("", "its minion answers: nothing"),
        (
            {"apiserver": {"path": "/x.crt", "error": "?", "served": 5}},
            "served is not a mapping: 5",
        ),
    ],
)
def test_row_without_answer_gives_reason(answer: Any, wanted: str) -> None:
    found = observed(FakeMinions({"a": answer}), ["a"])
    assert wanted in str(found["a"])
    assert set(summarize_expiry(found)["a"]) == {"unknown"}


def test_overview_lists_first_certificate_to_end() -> None:
    rows = summarize_expiry(observed(FakeMinions({"a": ANSWER, "b": {}}), ["a", "b"]))
    assert rows["a"] == {
        "first": "kubelet-client",
        "not_after": "2027-01-01T00:00:00Z",
        "days_left": 1.0,
    }
    assert "unknown" in rows["b"]


def test_thousands_of_minions_are_asked_in_chunks_and_lost_master_once() -> None:
    names = [f"w-{number}" for number in range(2500)]
    minions = FakeMinions(dict.fromkeys(names, ANSWER), limit=1)
    found = observed(minions, names)
    assert [len(asked) for asked, _, _ in minions.asked] == [1000, 1000]
    assert [found[names[0]], found[names[999]], found[names[1000]], found[names[2499]]] == [
        ANSWER,
        ANSWER,
        "no master",
        "no master",
    ]


def test_empty_list_of_minions() -> None:
    minions = FakeMinions({})
    assert (observed(minions, []), minions.asked) == ({}, [])


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from([*ANSWER["kubelet-client"], "served", "port", "error"]), inner
        )
    ),
    max_leaves=8,
)


@given(
    st.dictionaries(st.sampled_from(["kubelet-client", "etcd-peer", "ca", "x"]), VALUES) | VALUES
)
def test_any_answer_is_the_matter_of_its_node(answer: Any) -> None:
    found = observed(FakeMinions({"a": answer, "b": ANSWER}), ["a", "b"])
    limits = expiry.Limits()
    said = [*expiry.find_problems(found, limits), *expiry.find_warnings(found, limits)]
    assert [text for text in said if " of b " in text and "kubelet-client of b" not in text] == []
    assert json.dumps(summarize_expiry(found)["b"]) == json.dumps(
        summarize_expiry({"b": ANSWER})["b"]
    )
