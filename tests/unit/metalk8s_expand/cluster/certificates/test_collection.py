"""Collect certificates from minions that respond, return invalid data, or are down."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.certificates import expiry
from metalk8s_expand.cluster.certificates.collection import collect_certificates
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
    """Collect the certificates of these nodes, and check that only one function is called."""
    by_node = collect_certificates(minions, names, {"a": "metalk8s-2.0"})  # type: ignore[arg-type]
    for _, function, arguments in minions.asked:
        assert (function, arguments) == ("metalk8s_expand_host.certificates", [])
    return by_node


@pytest.mark.parametrize(
    ("answer", "wanted"),
    [
        (None, "its minion does not answer the master"),
        (False, "its minion does not answer the master"),
        (
            "'metalk8s_expand_host.certificates' is not available.",
            "salt a saltutil.sync_all saltenv=metalk8s-2.0",
        ),
        (
            "The minion function caused an exception: Traceback (most recent call last):\n"
            "  File x\nOSError: it broke\nin two lines",
            "its minion returned: OSError: it broke in two lines",
        ),
        ("", "its minion returned: nothing"),
        (
            {"apiserver": {"path": "/x.crt", "error": "?", "served": 5}},
            "served is not a mapping: 5",
        ),
    ],
)
def test_summary_of_unresponsive_node_gives_reason(answer: Any, wanted: str) -> None:
    by_node = observed(FakeMinions({"a": answer}), ["a"])
    assert wanted in str(by_node["a"])
    assert set(expiry.summarize(by_node, {})["a"].as_dict()) - {"commands"} == {"unknown"}


def test_overview_lists_first_certificate_to_expire() -> None:
    rows = expiry.summarize(observed(FakeMinions({"a": ANSWER, "b": {}}), ["a", "b"]), {})
    assert rows["a"].as_dict() == {
        "first": "kubelet-client",
        "not_after": "2027-01-01T00:00:00Z",
        "days_left": 1.0,
    }
    assert rows["b"].unknown


def test_thousands_of_minions_are_queried_in_batches_until_master_is_unreachable() -> None:
    names = [f"w-{number}" for number in range(2500)]
    minions = FakeMinions(dict.fromkeys(names, ANSWER), limit=1)
    by_node = observed(minions, names)
    assert [len(asked) for asked, _, _ in minions.asked] == [1000, 1000]
    assert [by_node[names[0]], by_node[names[999]], by_node[names[1000]], by_node[names[2499]]] == [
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
def test_malformed_response_affects_only_its_node(answer: Any) -> None:
    by_node = observed(FakeMinions({"a": answer, "b": ANSWER}), ["a", "b"])
    limits = expiry.ExpiryThresholds()
    problems = [*expiry.find_problems(by_node, limits), *expiry.find_warnings(by_node, limits)]
    messages = [problem.text for problem in problems]
    assert [
        text for text in messages if " of b " in text and "kubelet-client of b" not in text
    ] == []
    assert expiry.summarize(by_node, {})["b"] == expiry.summarize({"b": ANSWER}, {})["b"]
