"""Tests of evictions and related calls against a fake API with fixed responses."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.cluster.workloads import eviction
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.removal import kube_requests as drain_api
from metalk8s_expand.operations.removal.kube_requests import list_attachments
from metalk8s_expand.platform.errors import ConflictError

POD = {"metadata": {"name": "p", "namespace": "ns", "uid": "u"}}


class FakeApi:
    """A fake API that responds by path and records the requests."""

    def __init__(
        self, objects: dict[str, Any] | None = None, status: int = 201, reason: str = ""
    ) -> None:
        self.objects = objects or {}
        self.status, self.reason = status, reason
        self.asked: list[tuple[str, str, Any]] = []

    def request_status(self, method, path, body, query, timeout):
        self.asked.append((method, path, body))
        self.query = query
        return self.status, self.reason

    def request(self, method: str, path: str, body: Any = None) -> Any:
        self.asked.append((method, path, body))
        return self.objects.get(path)

    def get(self, path: str) -> Any:
        return self.objects.get(path)

    def list_all(self, path: str, query: Any = None) -> list[dict[str, Any]]:
        self.asked.append(("LIST", path, query))
        return list(self.objects.get(path, []))

    def node(self, name: str) -> Any:
        return {"metadata": {"name": name, "uid": "u"}}

    def merge_patch_node(self, name: str, patch: Any) -> Any:
        self.asked.append(("PATCH", name, patch))
        return self.objects.get(name)


def test_eviction_requires_uid_of_pod() -> None:
    api = FakeApi()
    eviction.evict(api, POD)  # type: ignore[arg-type]
    [(method, path, body)] = api.asked
    assert (method, path) == ("POST", "/api/v1/namespaces/ns/pods/p/eviction")
    assert body["apiVersion"] == "policy/v1"
    assert body["deleteOptions"] == {"preconditions": {"uid": "u"}}


def test_dry_run_is_requested_from_admission_and_from_the_deletion() -> None:
    api = FakeApi()
    eviction.evict(api, POD, dry_run=True)
    [(_, _, body)] = api.asked
    assert (api.query, body["deleteOptions"]["dryRun"]) == ({"dryRun": "All"}, ["All"])


@pytest.mark.parametrize(
    ("status", "accepted"), [(200, True), (201, True), (300, False), (429, False)]
)
def test_only_a_success_is_accepted(status: int, accepted: bool) -> None:
    assert eviction.evict(FakeApi(status=status), POD).accepted is accepted


def test_attachments_of_one_node() -> None:
    spec = {"nodeName": "w-1", "source": {"persistentVolumeName": "pv-1"}}
    api = FakeApi({drain_api.ATTACHMENTS: [{"spec": spec}, {"spec": {**spec, "nodeName": "w-2"}}]})
    assert list_attachments(api)["w-1"] == ["pv-1"]  # type: ignore[arg-type]


def test_a_node_that_is_gone_cannot_be_cordoned() -> None:
    with pytest.raises(ConflictError, match="deleted at the same time"):
        node_registration.cordon(FakeApi(), "w-1")  # type: ignore[arg-type]
