"""The serialized form of the ownership record."""

from __future__ import annotations

import pytest

from metalk8s_expand.cluster.nodes.manifest import NOTHING_OWNED, OwnedFields
from metalk8s_expand.cluster.nodes.roles import Taint
from metalk8s_expand.operations.registration import ownership_record
from metalk8s_expand.platform.errors import SettingsError

GPU = Taint("example.com/gpu", "NoExecute", "a100")


def owned(labels: str = "", taints: tuple[Taint, ...] = (), uid: str = "u-1") -> OwnedFields:
    return OwnedFields(
        frozenset(labels), frozenset((taint.key, taint.effect) for taint in taints), uid
    )


@pytest.mark.parametrize(
    "value", [owned("ab", (GPU,)), owned("b"), owned("", (GPU, Taint("x/y"))), NOTHING_OWNED]
)
def test_serialized_record_is_parsed_unchanged(value: OwnedFields) -> None:
    assert ownership_record.parse("w-1", ownership_record.serialize(value)) == value


def test_serialized_line_is_short_and_sorted() -> None:
    assert (
        ownership_record.serialize(owned("ba", (GPU,)))
        == '{"labels":["a","b"],"taints":["example.com/gpu:NoExecute"],"uid":"u-1"}'
    )
    assert ownership_record.serialize(NOTHING_OWNED) == "{}"


@pytest.mark.parametrize(
    "line",
    [
        "",
        "{",
        "[]",
        "1",
        '{"labels":1}',
        '{"labels":[1]}',
        '{"taints":["x"]}',
        '{"taints":[null]}',
        '{"labels":["a"],"uid":7}',
    ],
)
def test_corrupt_record_is_rejected(line: str) -> None:
    with pytest.raises(SettingsError) as error:
        ownership_record.parse("w-1", line)
    assert error.value.node == "w-1"
    assert error.value.hint
