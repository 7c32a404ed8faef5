"""A cached list of all Nodes answers the simple label selectors."""

import mock
import pytest

from metalk8s_expand.platform.kubernetes.objects import get_name
from tests.fakes.kube import FakeKube

LABELS = {"empty": {"a.io/b": ""}, "set": {"a.io/b": "1.0"}, "none": {}}
NODES = [{"metadata": {"name": name, "labels": labels}} for name, labels in LABELS.items()]


@pytest.mark.parametrize(
    ("selector", "names"),
    [
        ("a.io/b", ["empty", "set"]),
        ("a.io/b=", ["empty"]),
        ("a.io/b=1.0", ["set"]),
        ("!a.io/b", ["none"]),
        ("a.io/b!=1.0", None),
        ("a.io/b,c", None),
    ],
)
def test_only_other_selectors_need_a_request(selector, names):
    kube = FakeKube()
    with mock.patch.object(kube, "list_all", return_value=NODES) as send, kube.cache_node_lists():
        kube.nodes()
        selected = list(map(get_name, kube.nodes(selector)))

    assert send.call_count == (1 if names else 2)
    assert selected == (names or list(LABELS))
