"""Tests that registration makes the smallest change, survives concurrent writes and keeps other
cordons.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.nodes import manifest, roles
from metalk8s_expand.cluster.nodes.cordon import CORDON_ANNOTATION
from metalk8s_expand.cluster.nodes.roles import Taint
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.registration.node_registration import MAX_ATTEMPTS
from metalk8s_expand.operations.registration.ownership_record import LEGACY_CONFIG_MAP
from metalk8s_expand.operations.registration.ownership_store import delete_record, load_records
from metalk8s_expand.platform.errors import ConflictError, SettingsError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from tests.fakes.kube import CONFIG_MAPS, FakeKube

NODE = NodeSpec(
    "w-1",
    "1",
    (roles.INFRA,),
    (Taint("node-role.kubernetes.io/infra"),),
    ssh=SshSpec("192.0.2.1"),
    address="192.0.2.1",
)


def stored(**spec: Any) -> dict[str, Any]:
    body = manifest.build_manifest(NODE)
    body["metadata"]["uid"] = "u-1"
    body.setdefault("spec", {}).update(spec)
    return body


def run(kube: Any, test: bool = False) -> list[dict[str, Any]]:
    return node_registration.register(kube, NODE, test)


def uncordon(kube: Any, test: bool = False) -> bool:
    return node_registration.uncordon(kube, "w-1", test)


def test_stale_proxy_label_does_not_reach_another_node_of_the_name() -> None:
    kube = FakeKube(stored())

    with mock.patch.object(kube, "merge_patch_node", wraps=kube.merge_patch_node) as patch:
        node_registration.register(kube, NODE, is_proxy_stale=True)

    metadata = {"uid": "u-1", "labels": {manifest.STALE_PROXY_LABEL: "true"}}
    patch.assert_called_once_with("w-1", {"metadata": metadata})


def test_only_differences_are_patched() -> None:
    kube = FakeKube(stored())
    kube.stored["metadata"]["labels"]["mine"] = "kept"
    kube.stored["metadata"]["labels"]["node-role.kubernetes.io/node"] = ""
    [change] = run(kube)
    assert change == {
        "path": "metadata.labels[node-role.kubernetes.io/node]",
        "found": "",
        "wanted": None,
    }
    assert kube.writes == ["metadata"]
    assert kube.stored["metadata"]["labels"]["mine"] == "kept"


def test_foreign_taints_are_kept() -> None:
    other = {"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}
    kube = FakeKube(stored(taints=[other]))
    assert [change["path"] for change in run(kube)] == [
        "spec.taints[node-role.kubernetes.io/infra:NoSchedule]"
    ]
    assert kube.stored["spec"]["taints"] == [other, NODE.taints[0].as_dict()]
    assert run(kube) == []
    assert kube.writes == ["taints"]


def test_test_mode_changes_nothing() -> None:
    kube = FakeKube()
    assert run(kube, test=True)
    kube.stored = stored(taints=[])
    assert run(kube, test=True)
    kube.stored = manifest.build_new_node_object(NODE)
    assert uncordon(kube, test=True)
    assert kube.writes == []


def test_concurrent_taint_of_controller_is_survived() -> None:
    kube = FakeKube(stored(taints=[]))
    other = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}

    def once(self: FakeKube) -> None:
        self.meddle = lambda kube: None
        assert self.stored is not None
        self.stored["spec"]["taints"] = [other]

    kube.meddle = once
    assert run(kube)
    assert other in kube.stored["spec"]["taints"]
    assert kube.reads == 2


def test_concurrent_creation_of_node_is_survived() -> None:
    kube = FakeKube()

    def once(self: FakeKube) -> None:
        self.meddle = lambda kube: None
        self.stored = stored(taints=[])

    kube.meddle = once
    assert [change["path"] for change in run(kube)] == [
        "spec.taints[node-role.kubernetes.io/infra:NoSchedule]"
    ]
    assert kube.writes == ["taints"]


def _always(self: FakeKube) -> None:
    raise ConflictError("409")


@pytest.mark.parametrize("action", [run, uncordon])
def test_conflicts_are_bounded(action: Callable[[Any], Any]) -> None:
    kube = FakeKube(manifest.build_new_node_object(NODE))
    kube.stored["metadata"]["uid"] = "u-1"
    kube.stored["metadata"]["labels"]["node-role.kubernetes.io/node"] = ""
    kube.meddle = _always
    with pytest.raises(ConflictError, match=f"{MAX_ATTEMPTS} attempts: 409") as error:
        action(kube)
    assert (kube.reads, error.value.node) == (MAX_ATTEMPTS, "w-1")
    assert error.value.hint


def test_unreachable_api_is_not_retried() -> None:
    kube = FakeKube()

    def down(self: FakeKube) -> None:
        raise UnreachableError("down")

    kube.meddle = down
    with pytest.raises(UnreachableError):
        run(kube)
    assert kube.reads == 1


def test_node_is_read_alone() -> None:
    kube = FakeKube()
    run(kube)
    assert (kube.lists, kube.reads) == (0, 1)


def test_roles_of_deployed_node_are_not_changed() -> None:
    kube = FakeKube(stored())
    kube.stored["status"] = {"nodeInfo": {"kubeletVersion": "v1.34.4"}}
    changed = dataclasses.replace(NODE, roles=(roles.NODE,), taints=())
    for test in (True, False):
        with pytest.raises(ConflictError, match="replace_node"):
            node_registration.register(kube, changed, test)
    assert (kube.reads, kube.writes) == (2, [])


class TestUncordon:
    def test_own_cordon_is_undone(self) -> None:
        kube = FakeKube()
        run(kube)
        assert uncordon(kube) is True
        assert "unschedulable" not in kube.stored["spec"]
        assert CORDON_ANNOTATION not in kube.stored["metadata"]["annotations"]
        assert manifest.EXCLUDE_DISRUPTION_LABEL not in kube.stored["metadata"]["labels"]
        assert manifest.is_created_by_us(kube.stored), "who created it stays known"
        assert uncordon(kube) is False
        assert kube.writes == ["create", "metadata"]

    @pytest.mark.parametrize("found", [None, stored(), stored(unschedulable=True)])
    def test_foreign_or_missing_cordon_is_left(self, found: dict[str, Any] | None) -> None:
        kube = FakeKube(found)
        assert uncordon(kube) is False
        assert kube.writes == []

    def test_replaced_node_of_same_name_is_left(self) -> None:
        kube = FakeKube()
        run(kube)

        def replaced(self: FakeKube) -> None:
            self.stored = stored(unschedulable=True)
            self.stored["metadata"]["uid"] = "u-2"

        kube.meddle = replaced
        assert uncordon(kube) is False
        assert kube.stored["spec"]["unschedulable"] is True

    def test_later_cordon_of_operator_is_kept_despite_own_mark(self) -> None:
        kube = FakeKube()
        run(kube)
        entry = {"manager": "kubectl-cordon", "fieldsV1": {"f:spec": {"f:unschedulable": {}}}}
        kube.stored["metadata"]["managedFields"] = [entry]
        assert uncordon(kube, test=True) is False
        assert kube.writes == ["create"]
        assert uncordon(kube) is False
        assert kube.stored["spec"]["unschedulable"] is True
        assert CORDON_ANNOTATION not in kube.stored["metadata"]["annotations"]

    def test_remains_of_cordon_that_operator_undid_are_removed(self) -> None:
        kube = FakeKube()
        run(kube)
        del kube.stored["spec"]["unschedulable"]
        assert uncordon(kube) is False
        assert CORDON_ANNOTATION not in kube.stored["metadata"]["annotations"]
        assert manifest.EXCLUDE_DISRUPTION_LABEL not in kube.stored["metadata"]["labels"]
        assert uncordon(kube) is False
        assert kube.writes == ["create", "metadata"]


ZONE, RACK = "topology.kubernetes.io/zone", "example.com/rack"
GPU = Taint("example.com/gpu", "NoExecute", "a100")


def free(labels: dict[str, str] | None = None, *taints: Taint) -> NodeSpec:
    """The node with these labels and taints, whose keys do not identify their owner."""
    return dataclasses.replace(NODE, labels=labels or {}, taints=(*NODE.taints, *taints))


def taints(kube: FakeKube) -> list[str]:
    return [taint["key"] for taint in kube.stored["spec"].get("taints") or ()]


def refuse_records(request: str) -> None:
    """Respond as if RBAC only allowed reading the records."""
    if "/configmaps" in request and not request.startswith("GET"):
        raise UnreachableError(f"{request} answered 403")


class TestOwnership:
    """Labels and taints that the declaration drops are removed if a registration has set them."""

    def test_labels_and_taints_set_on_new_node_are_recorded(self) -> None:
        kube = FakeKube()
        node_registration.register(kube, free({ZONE: "a"}, GPU))
        assert kube.writes == ["record", "create", "record"]
        assert json.loads(kube.lines["w-1"]) == {
            "labels": [ZONE],
            "taints": ["example.com/gpu:NoExecute"],
            "uid": kube.stored["metadata"]["uid"],
        }
        changes = node_registration.register(kube, free())
        assert changes == [
            {"path": f"metadata.labels[{ZONE}]", "found": "a", "wanted": None},
            {"path": "spec.taints[example.com/gpu:NoExecute]", "found": "a100", "wanted": None},
        ]
        assert ZONE not in kube.stored["metadata"]["labels"]
        assert taints(kube) == ["node-role.kubernetes.io/infra"]
        assert kube.lines == {}
        assert node_registration.register(kube, free()) == []
        assert kube.writes == ["record", "create", "record", "taints", "metadata", "record"]

    def test_unchanged_node_causes_no_write(self) -> None:
        kube = FakeKube()
        node_registration.register(kube, free({ZONE: "a"}, GPU))
        kube.writes.clear()
        assert node_registration.register(kube, free({ZONE: "a"}, GPU)) == []
        assert kube.writes == []

    def test_labels_that_predate_registration_stay(self) -> None:
        kube = FakeKube(stored())
        kube.stored["metadata"]["labels"] |= {ZONE: "a", RACK: "1"}
        kube.stored["spec"]["taints"].append(GPU.as_dict())
        declared = free({ZONE: "a", RACK: "2"}, GPU)
        assert [change["path"] for change in node_registration.register(kube, declared)] == [
            f"metadata.labels[{RACK}]"
        ]
        assert [change["path"] for change in node_registration.register(kube, free())] == [
            f"metadata.labels[{RACK}]"
        ]
        assert kube.stored["metadata"]["labels"][ZONE] == "a"
        assert "example.com/gpu" in taints(kube)

    def test_only_dropped_labels_are_removed(self) -> None:
        kube = FakeKube()
        node_registration.register(kube, free({ZONE: "a", RACK: "1"}, GPU))
        node_registration.register(kube, free({RACK: "2"}, GPU))
        assert kube.stored["metadata"]["labels"][RACK] == "2"
        node_registration.register(kube, free({}, GPU))
        assert {ZONE, RACK}.isdisjoint(kube.stored["metadata"]["labels"])
        assert "example.com/gpu" in taints(kube)
        assert json.loads(kube.lines["w-1"])["labels"] == []

    def test_test_mode_shows_changes_and_writes_nothing(self) -> None:
        kube = FakeKube()
        node_registration.register(kube, free({ZONE: "a"}))
        kube.writes.clear()
        assert node_registration.register(kube, free(), test=True) == [
            {"path": f"metadata.labels[{ZONE}]", "found": "a", "wanted": None}
        ]
        assert kube.writes == []

    def test_foreign_labels_of_recreated_node_stay_foreign(self) -> None:
        kube = FakeKube()
        node_registration.register(kube, free({ZONE: "a", RACK: "1"}))
        kube.stored = stored()
        kube.stored["metadata"]["uid"] = "u-2"
        kube.stored["metadata"]["labels"] |= {ZONE: "b"}
        assert node_registration.register(kube, free()) == []
        assert kube.stored["metadata"]["labels"][ZONE] == "b"
        assert kube.lines == {}

    def test_taint_that_kubelet_restored_is_still_owned(self) -> None:
        kube = FakeKube()
        node_registration.register(kube, free({}, GPU))
        kube.stored = stored(taints=[*(taint.as_dict() for taint in NODE.taints), GPU.as_dict()])
        kube.stored["metadata"]["uid"] = "u-2"
        assert node_registration.register(kube, free({}, GPU)) == []
        assert [change["path"] for change in node_registration.register(kube, free())] == [
            "spec.taints[example.com/gpu:NoExecute]"
        ]

    def test_label_that_other_client_replaced_is_not_owned(self) -> None:
        kube = FakeKube()
        node_registration.register(kube, free({ZONE: "a"}))
        del kube.stored["metadata"]["labels"][ZONE]
        node_registration.register(kube, free())
        assert kube.lines == {}
        kube.stored["metadata"]["labels"][ZONE] = "b"
        assert node_registration.register(kube, free()) == []

    @pytest.mark.parametrize("deaths", range(6))
    def test_record_is_complete_after_kill_at_any_write(self, deaths: int) -> None:
        """Kill the run before each write: record, create, record, then record and Node for one more
        label.
        """
        kube = FakeKube()
        left = [deaths]

        def die(self: FakeKube) -> None:
            if not left[0]:
                raise KeyboardInterrupt
            left[0] -= 1

        kube.meddle = die
        for declared in (free({ZONE: "a"}), free({ZONE: "a", RACK: "1"})):
            try:
                node_registration.register(kube, declared)
            except KeyboardInterrupt:
                break
        kube.meddle = lambda kube: None
        node_registration.register(kube, free({ZONE: "a"}))
        node_registration.register(kube, free())
        assert {ZONE, RACK}.isdisjoint(kube.stored["metadata"]["labels"])
        assert kube.lines == {}

    def test_concurrent_creator_keeps_its_labels(self) -> None:
        kube = FakeKube()

        def overtake(self: FakeKube) -> None:
            if self.lines:
                self.meddle = lambda kube: None
                self.stored = stored()
                self.stored["metadata"]["labels"][ZONE] = "a"

        kube.meddle = overtake
        assert node_registration.register(kube, free({ZONE: "a"})) == []
        assert node_registration.register(kube, free()) == []
        assert kube.stored["metadata"]["labels"][ZONE] == "a"
        assert kube.lines == {}

    def test_kubelet_cannot_claim_taint_for_registration(self) -> None:
        """A kubelet may write any annotation; only the record decides."""
        kube = FakeKube(stored(taints=[*(taint.as_dict() for taint in NODE.taints), GPU.as_dict()]))
        kube.stored["metadata"]["annotations"] |= {
            manifest.OWNED_ANNOTATION: "true",
            "metalk8s-expand.scality.com/taints": "example.com/gpu",
        }
        assert run(kube) == []
        assert "example.com/gpu" in taints(kube)

    def test_line_that_other_run_wrote_meanwhile_is_read_again(self) -> None:
        kube = FakeKube(stored())

        def once(self: FakeKube) -> None:
            self.meddle = lambda kube: None
            self.lines = {"w-1": json.dumps({"labels": [RACK], "taints": [], "uid": "u-1"})}
            self.stored["metadata"]["labels"][RACK] = "1"

        kube.meddle = once
        node_registration.register(kube, free({ZONE: "a"}))
        assert kube.stored["metadata"]["labels"].get(RACK) is None
        assert json.loads(kube.lines["w-1"])["labels"] == [ZONE]

    def test_record_with_permanent_conflicts_gives_up(self) -> None:
        kube = FakeKube(stored())
        kube.meddle = _always
        with pytest.raises(ConflictError, match=f"{MAX_ATTEMPTS} attempts"):
            node_registration.register(kube, free({ZONE: "a"}))
        assert kube.writes == []

    def test_changes_are_reported_though_record_lags_behind(self) -> None:
        kube = FakeKube()

        def late(self: FakeKube) -> None:
            if "create" in self.writes and self.writes[-1] != "record":
                raise ConflictError("409")

        kube.meddle = late
        assert [
            change["path"] for change in node_registration.register(kube, free({ZONE: "a"}))
        ] == ["Node"]
        kube.meddle = lambda kube: None
        assert node_registration.register(kube, free({ZONE: "a"})) == []
        node_registration.register(kube, free())
        assert ZONE not in kube.stored["metadata"]["labels"]
        assert kube.lines == {}

    def test_labels_are_not_set_without_their_record(self) -> None:
        kube = FakeKube()
        kube.fail = refuse_records
        with pytest.raises(UnreachableError, match="403"):
            node_registration.register(kube, free({ZONE: "a"}))
        assert kube.writes == []

    def test_node_with_unchanged_record_needs_no_right_to_write_it(self) -> None:
        """The lines of the first release then stay where they are."""
        kube = FakeKube()
        kube.shared_lines = OLD
        kube.fail = refuse_records
        node = dataclasses.replace(NODE, name="new")
        assert [change["path"] for change in node_registration.register(kube, node)] == ["Node"]
        assert (kube.writes, kube.shared_lines) == (["create"], OLD)

    def test_failed_correction_of_record_is_reported(self) -> None:
        """The record lists what the Node may have, so the next run can still remove the label."""
        kube = FakeKube()

        def fail(request: str) -> None:
            if kube.nodes_by_name:
                refuse_records(request)

        kube.fail = fail
        with pytest.raises(UnreachableError, match="403"):
            node_registration.register(kube, free({ZONE: "a"}))
        assert kube.writes == ["record", "create"]
        kube.fail = lambda request: None
        node_registration.register(kube, free())
        assert ZONE not in kube.stored["metadata"]["labels"]

    @pytest.mark.parametrize(
        ("place", "config_map", "remedy"),
        [
            ("lines", "metalk8s-expand-owned/w-1", "-n metalk8s-expand-owned delete configmap w-1"),
            (
                "shared_lines",
                "kube-system/metalk8s-expand-owned",
                "-n kube-system edit configmap metalk8s-expand-owned",
            ),
        ],
    )
    def test_corrupt_record_is_reported_and_nothing_changed(
        self, place: str, config_map: str, remedy: str
    ) -> None:
        kube = FakeKube(stored())
        setattr(kube, place, {"w-1": "labels: zone"})
        with pytest.raises(SettingsError, match=config_map) as error:
            node_registration.register(kube, free({ZONE: "a"}))
        assert error.value.node == "w-1"
        assert f"kubectl {remedy}" in str(error.value.hint)
        assert kube.writes == []

    def test_work_for_one_node_does_not_grow_with_the_fleet(self) -> None:
        """Count the bytes of ConfigMaps that the API server sends and receives."""
        bytes_of = {}
        for count in (10, 5000):
            kube = FakeKube()
            kube.lines = {f"n-{number}": "x" * 250 for number in range(count)}
            counted = []
            request = kube.request

            def count_bytes(
                method: str,
                path: str,
                body: Any = None,
                *args: Any,
                request: Any = request,
                counted: list[int] = counted,
                **options: Any,
            ) -> Any:
                response = request(method, path, body, *args, **options)
                if "configmaps" in path:
                    counted.append(len(json.dumps(response)) + len(json.dumps(body)))
                return response

            kube.request = count_bytes  # type: ignore[method-assign]
            node_registration.register(kube, free({ZONE: "a"}))
            assert len(kube.lines) == count + 1
            bytes_of[count] = sum(counted)
        assert bytes_of[5000] < bytes_of[10] + 100, "only numbers of versions are longer"
        assert bytes_of[5000] < 2500


OLD = {
    name: json.dumps({"labels": [ZONE], "taints": [], "uid": f"u-{name}"})
    for name in ("w-1", "w-2", "w-3", "gone")
}


class TestSharedRecord:
    """The first release kept the lines of all Nodes in one ConfigMap."""

    def kube(self) -> FakeKube:
        """Return a cluster as the first release has left it."""
        kube = FakeKube()
        for name in ("w-1", "w-2", "w-3"):
            body = stored()
            body["metadata"] |= {"name": name, "uid": f"u-{name}"}
            body["metadata"]["labels"] = {**body["metadata"]["labels"], ZONE: "a"}
            kube.put(NODES_PATH, body)
        kube.shared_lines = OLD
        return kube

    def test_shared_record_is_read_without_a_write(self) -> None:
        kube = self.kube()
        assert set(load_records(kube, None)[0]) == set(OLD)
        [change] = node_registration.register(kube, free(), test=True)
        assert change == {"path": f"metadata.labels[{ZONE}]", "found": "a", "wanted": None}
        assert (kube.writes, kube.shared_lines) == ([], OLD)

    def test_first_write_moves_all_lines(self) -> None:
        """It reads them once, and so does each later registration."""
        kube = self.kube()
        requests: list[str] = []
        kube.fail = requests.append
        for zone in ("b", "c"):
            requests.clear()
            node_registration.register(kube, free({ZONE: zone}))
            shared = CONFIG_MAPS.format(LEGACY_CONFIG_MAP[0]) + f"/{LEGACY_CONFIG_MAP[1]}"
            assert requests.count(f"GET {shared}") == 1
            assert (kube.lines, kube.shared_lines) == (OLD, {})

    @pytest.mark.parametrize("reply_lost", [False, True])
    @pytest.mark.parametrize("deaths", range(12))
    def test_kill_between_any_writes_loses_no_record(self, deaths: int, reply_lost: bool) -> None:
        """Drop the label of each Node; kill the process before a write or after it is stored."""
        kube = self.kube()
        left = [deaths]

        def die(*_: Any) -> None:
            if not left[0]:
                raise KeyboardInterrupt
            left[0] -= 1

        if reply_lost:
            kube.after = die
        else:
            kube.meddle = die
        names = ("w-1", "w-2", "w-3")
        bare = [dataclasses.replace(free(), name=name) for name in names]
        killed = False
        try:
            for node in bare:
                node_registration.register(kube, node)
        except KeyboardInterrupt:
            killed = True
        # Four copies, the end of the move, and for each Node the label and its record.
        assert killed == (deaths < 11)
        kube.meddle, kube.after = lambda kube: None, lambda: None
        assert set(load_records(kube, None)[0]) == set(OLD)
        for node in bare:
            node_registration.register(kube, node)
        assert not any(ZONE in node["metadata"]["labels"] for node in kube.nodes())
        assert (kube.lines, kube.shared_lines) == ({"gone": OLD["gone"]}, {})

    def test_second_process_does_not_bring_back_an_old_line(self) -> None:
        """Another process moves all lines and drops a label while this one begins to move them."""
        kube = self.kube()

        config_maps = kube.config_maps

        def overtaken(namespace: str) -> Any:
            response = config_maps(namespace)
            kube.config_maps = config_maps  # type: ignore[method-assign]
            node_registration.register(kube, free())
            return response

        kube.config_maps = overtaken  # type: ignore[method-assign]
        node_registration.register(kube, dataclasses.replace(free(), name="w-2"))
        assert (set(kube.lines), kube.shared_lines) == ({"w-3", "gone"}, {})

    def test_move_between_two_reads_hides_no_record(self) -> None:
        kube = self.kube()
        config_map = kube.config_map

        def moved(namespace: str, name: str) -> Any:
            response = config_map(namespace, name)
            kube.config_map = config_map  # type: ignore[method-assign]
            delete_record(kube, "w-3")
            return response

        kube.config_map = moved  # type: ignore[method-assign]
        assert load_records(kube, ["w-1"])[0]["w-1"].labels == {ZONE}

    def test_missing_namespace_loses_no_record(self) -> None:
        kube = self.kube()
        kube.create_config_map = lambda *_: {}  # type: ignore[method-assign]
        with pytest.raises(UnreachableError, match="namespace metalk8s-expand-owned"):
            delete_record(kube, "gone")
        assert kube.shared_lines == OLD

    def test_only_the_removed_nodes_record_is_deleted(self) -> None:
        kube = self.kube()
        delete_record(kube, "gone")
        assert set(load_records(kube, None)[0]) == {"w-1", "w-2", "w-3"}
        assert kube.shared_lines == {}
