"""Test reading kubelet Leases from the API, with and without the RBAC permission."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.cluster.nodes.heartbeats import LEASES_PATH, get_heartbeat, list_heartbeats
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from tests.fakes.kube import FakeKube

RENEWED = "2026-11-29T02:40:08.250000Z"


def test_renewals_are_read_by_node() -> None:
    kube = FakeKube()
    kube.put_lease("w-1", RENEWED)
    kube.put_lease("w-2", "2026-11-29T02:40:10.000000Z")
    beats = list_heartbeats(kube)
    assert beats["w-1"].renewed == RENEWED
    assert beats["w-2"].seconds - beats["w-1"].seconds == 1.75
    assert beats["w-1"].duration == 40.0
    assert get_heartbeat(kube, "w-1") == {"w-1": beats["w-1"]}
    assert get_heartbeat(kube, "w-9") == {}


@pytest.mark.parametrize("spec", [{}, None, {"renewTime": None}, {"renewTime": "soon"}])
def test_lease_without_renewal_is_no_heartbeat(spec: Any) -> None:
    kube = FakeKube()
    kube.put(LEASES_PATH, {"metadata": {"name": "w-1"}, "spec": spec})
    assert list_heartbeats(kube) == get_heartbeat(kube, "w-1") == {}


@pytest.mark.parametrize(
    ("cause", "words"), [(FORBIDDEN, "expand-rbac.yaml.j2"), (None, "check the log")]
)
def test_missing_permission_has_a_specific_hint(cause: str | None, words: str) -> None:
    def refuse(request: str) -> None:
        hint = None if cause == FORBIDDEN else "check the log"
        raise UnreachableError("leases is forbidden", cause=cause, hint=hint)

    kube = FakeKube()
    kube.fail = refuse
    for ask in (
        lambda: list_heartbeats(kube),
        lambda: get_heartbeat(kube, "w-1"),
    ):
        with pytest.raises(UnreachableError, match="leases is forbidden") as error:
            ask()
        assert words in str(error.value.hint)
        assert error.value.cause == cause
