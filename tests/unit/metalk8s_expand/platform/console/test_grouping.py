"""Messages that share a cause are shown once, with the names of all their nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.platform.console.messages import (
    MAX_UNGROUPED,
    build_message_block,
    group_by_cause,
    group_messages,
    group_rows,
)
from metalk8s_expand.platform.messages import (
    MessageList,
    Problem,
    describe_node,
    label_with_node,
    to_problem,
)


def group_texts(messages: Iterable[Problem | str], known: Collection[str] = ()) -> list[str]:
    return [line.text for line in group_messages(map(to_problem, messages), known)]


def about(name: str, message: str) -> Problem:
    return Problem("unreachable", message, name, prefix=f"node {name}: ")


def test_identical_messages_of_several_nodes_are_merged() -> None:
    texts = [(f"w-{n}", "no answer") for n in range(1, 8)]
    assert group_by_cause(texts, lambda text: text) == [("w-[1-7] (7 nodes)", texts)]


def test_equal_rows_are_merged_only_for_many_nodes() -> None:
    nodes = [(f"w-{n}", "ready") for n in range(MAX_UNGROUPED)]
    assert group_rows(nodes, lambda node: node) == [(node[0], [node]) for node in nodes]
    more = [*nodes, ("cp-1", "not ready")]
    assert group_rows(more, lambda node: node) == [("w-[0-15] (16)", nodes), ("cp-1", more[-1:])]


def test_messages_that_differ_in_numbers_and_names_show_an_example() -> None:
    found = group_texts(
        [about(f"w-{n}", f"no answer of 192.0.2.{n}, see w-{n}") for n in range(1, 8)]
    )
    assert found == ["w-[1-7] (7 nodes), such as w-1: no answer of 192.0.2.1, see w-1"]


def test_messages_about_something_else_are_unchanged() -> None:
    not_ready = describe_node("node-not-ready", "w-2", "is not Ready")
    texts = [about("w-1", "no answer"), not_ready, "etcd: no quorum", "etcd has alarms"]
    assert group_texts(texts) == list(map(str, texts))


def test_wording_alone_does_not_make_a_message_about_a_node() -> None:
    texts = ["node east: no answer", "node west: no answer"]
    assert group_texts(texts, {"east", "west"}) == texts


def test_known_names_are_recognized_without_the_word_node() -> None:
    texts = [
        label_with_node("node-unchanged", name, "nothing to change")
        for name in ("w-1", "w-2", "swap")
    ]
    assert group_texts(texts, {"w-1", "w-2"}) == [
        "w-1, w-2 (2 nodes): nothing to change",
        "swap: nothing to change",
    ]
    gone = [describe_node("node-gone", name, "is gone") for name in ("w-1", "w-2")]
    assert group_texts(gone) == ["w-1, w-2 (2 nodes): is gone"]


def test_messages_without_name_are_counted() -> None:
    assert group_texts(["try 1 failed", "try 2 failed"]) == ["try 1 failed (and 1 more like it)"]


def test_second_message_of_one_node_is_counted() -> None:
    texts = [about("w-1", "disk 1 is full"), about("w-1", "disk 2 is full")]
    assert group_texts(texts) == ["node w-1: disk 1 is full (and 1 more like it)"]
    assert group_texts([texts[0], texts[0]]) == [texts[0].text]


def test_block_has_title_and_entries() -> None:
    messages = [label_with_node("request-queued", name, "waits") for name in ("w-1", "w-2")]
    shown = build_message_block(MessageList("Requests:", messages), "requests", {"w-1", "w-2"})
    assert len(shown.entries) == 1


NAMES = st.builds("{}-{}".format, st.sampled_from(["w", "cp", "infra"]), st.integers(0, 200))


@given(st.lists(st.tuples(NAMES, st.sampled_from(["no answer", "port 22 of 1.2.3.4", "full"]))))
def test_no_message_is_lost(texts: list[tuple[str, str]]) -> None:
    causes = group_by_cause(texts, lambda text: text)
    assert sorted(text for _, similar in causes for text in similar) == sorted(texts)
    assert all(len({text for _, text in similar}) == 1 for _, similar in causes)
