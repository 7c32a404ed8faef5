"""Collect certificates from minions that respond, return invalid data, or are down."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.certificates import expiry
from metalk8s_expand.cluster.certificates.collection import collect_certificates
from metalk8s_expand.platform.salt.minions import Silence
from tests.fakes.minions import FakeMinions

ENTRY = {"path": "/x.crt", "not_after": "2027", "seconds_left": 300 * 86400, "key": "fits"}
ANSWER = {"kubelet-client": ENTRY}
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from([*ENTRY, "served", "port", "error"]), inner)
    ),
    max_leaves=8,
)


def collect(minions):
    return collect_certificates(minions, dict.fromkeys(minions.answers, "metalk8s-2.0"))


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (None, Silence.NO_RESPONSE),
        (False, Silence.NO_RESPONSE),
        ("'x' is not available.", "salt a saltutil.sync_all saltenv=metalk8s-2.0"),
        ("Traceback (most recent call last):\n  File x\nOSError: it broke", "OSError: it broke"),
        ({"public_material": 5}, "malformed"),
        ({"apiserver": {**ENTRY, "serial": "1", "served": {"port": 1}}}, "apiserver:served"),
        ({"ca": ENTRY}, "/etc/kubernetes/kubelet.conf"),
    ],
)
def test_unusable_response_is_explained(answer, reason):
    assert reason in str(expiry.summarize(collect(FakeMinions({"a": answer}))["a"]).unknown)


def test_minions_are_queried_in_batches_until_the_master_is_unreachable():
    minions = FakeMinions({f"w-{number}": ANSWER for number in range(2500)}, limit=1)

    assert list(collect(minions).values()) == [ANSWER] * 1000 + ["no master"] * 1500
    assert [len(asked) for asked, _, _ in minions.asked] == [1000, 1000]


@given(st.dictionaries(st.sampled_from([*ANSWER, "etcd-peer", "ca", "x"]), VALUES) | VALUES)
def test_malformed_response_affects_only_its_node(answer):
    by_node = collect(FakeMinions({"a": answer, "b": ANSWER}))

    problems, warnings = expiry.judge(by_node, expiry.ExpiryThresholds())

    assert by_node["b"] == ANSWER
    assert all(" of a" in each.text for each in problems + warnings)
    assert expiry.summarize(by_node["a"]).as_dict()
