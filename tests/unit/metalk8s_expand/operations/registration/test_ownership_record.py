"""The ownership record before and after a registration, and its serialized form."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.cluster.nodes.manifest import NOTHING_OWNED, OwnedFields
from metalk8s_expand.cluster.nodes.roles import NODE, Taint, format_label_key
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.operations.registration import ownership_record
from metalk8s_expand.platform.errors import SettingsError

GPU = Taint("example.com/gpu", "NoExecute", "a100")
ROLE = Taint(format_label_key(NODE))
DECLARED = NodeSpec("w-1", "1", (NODE,), (ROLE, GPU), {"a": "1", "b": "2"}, SshSpec("192.0.2.1"))


def observed(
    labels: dict[str, str] | None = None, taints: Any = (), uid: str = "u-1"
) -> dict[str, Any]:
    return {"metadata": {"uid": uid, "labels": labels}, "spec": {"taints": list(taints)}}


def owned(labels: str = "", taints: tuple[Taint, ...] = (), uid: str = "u-1") -> OwnedFields:
    return OwnedFields(
        frozenset(labels), frozenset((taint.key, taint.effect) for taint in taints), uid
    )


@pytest.mark.parametrize(
    ("found", "recorded", "before", "after"),
    [
        pytest.param({}, NOTHING_OWNED, owned("ab", (GPU,), ""), owned("ab", (GPU,), ""), id="new"),
        pytest.param(observed(), NOTHING_OWNED, owned("ab", (GPU,)), owned("ab", (GPU,)), id="bare"),
        pytest.param(observed({"a": "1", "b": "2"}, [GPU.as_dict()]), NOTHING_OWNED, NOTHING_OWNED, NOTHING_OWNED, id="all there before us"),
        pytest.param(observed({"a": "1", "b": "0"}), NOTHING_OWNED, owned("b", (GPU,)), owned("b", (GPU,)), id="another value"),
        pytest.param(
            observed({"a": "1", "b": "2"}, [GPU.as_dict()]), owned("ab"), owned("ab"), owned("ab"), id="nothing to do"
        ),
        pytest.param(
            observed({"a": "1", "b": "2", "c": "3"}, [GPU.as_dict()]), owned("ac"), owned("ac"), owned("a"), id="one is dropped"
        ),
        pytest.param(
            observed({"a": "1", "b": "2"}, [GPU.as_dict()]), owned("a", (GPU, Taint("x")), "u-0"),
            owned("", (GPU,)), owned("", (GPU,)), id="came back with the taints of its kubelet"
        ),
        pytest.param(
            observed({"a": "1", "b": "2"}, [GPU.as_dict()]), owned("a", (GPU,), ""), NOTHING_OWNED, NOTHING_OWNED,
            id="created by somebody else while we were cut off",
        ),
    ],
)  # fmt: skip
def test_record_before_and_after_registration(
    found: dict[str, Any], recorded: OwnedFields, before: OwnedFields, after: OwnedFields
) -> None:
    assert ownership_record.build_records(DECLARED, found, recorded) == (before, after)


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
