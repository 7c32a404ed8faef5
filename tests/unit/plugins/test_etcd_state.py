"""Test how the states of an etcd member treat the fencing epoch and the other members."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import mock
import pytest

from metalk8s_expand.deployments.standalone.host import etcd_member, fence
from metalk8s_expand.deployments.standalone.host.etcd_member import DesiredMember
from metalk8s_expand.deployments.standalone.host.local_etcd import MemberFiles
from metalk8s_expand.platform.clock import Clock
from tests import extension
from tests.fakes.clock import FakeClock
from tests.fakes.etcd_members import FakeEtcd, voter

STATES = {"member_added": "add_learner", "member_promoted": "promote_learner"}


class Host:
    """A host with its epoch file, and a step that would make these changes."""

    def __init__(self, module: Any, path: Path, patches: ExitStack) -> None:
        self.module = module
        self.path = path
        self.changes: dict[str, Any] = {}
        self.steps: list[str] = []
        self.overtaken = False
        patches.enter_context(mock.patch.object(fence, "PATH", str(path)))
        for step in STATES.values():
            patches.enter_context(mock.patch.object(etcd_member, step, self._step(step)))
        patches.enter_context(
            mock.patch.object(etcd_member, "predict_changes", lambda *_: list(self.changes))
        )

    def apply(self, state: str, test: bool = False, **arguments: Any) -> dict[str, Any]:
        self.module.__opts__ = {"test": test}
        result: dict[str, Any] = getattr(self.module, state)("cp-1", "127.0.0.1", [], **arguments)
        return result

    @property
    def epoch(self) -> str | None:
        return self.path.read_text().strip() if self.path.exists() else None

    def _step(self, name: str) -> Callable[..., dict[str, Any]]:
        def step(
            etcd: object, files: object, desired: DesiredMember, clock: Clock, *_: object
        ) -> dict[str, Any]:
            self.steps.append(name)
            if self.overtaken:
                fence.check_fencing_epoch(str(self.path), 7)
            desired.ensure_not_superseded()
            return self.changes

        return step


@pytest.fixture(scope="module")
def module() -> Any:
    return extension.load("states", "metalk8s_expand_etcd")


@pytest.fixture
def host(module: ModuleType, tmp_path: Path, patches: ExitStack) -> Host:
    return Host(module, tmp_path / "expand-epoch", patches)


@pytest.mark.parametrize("state", STATES)
class TestFence:
    @pytest.mark.parametrize("test", [False, True])
    def test_older_run_is_refused_before_any_query(
        self, host: Host, state: str, test: bool
    ) -> None:
        host.path.write_text("7\n")
        result = host.apply(state, test, epoch=6)
        assert (result["result"], result["changes"], host.steps) == (False, {}, [])
        assert "this job has the epoch 6" in result["comment"]

    def test_run_that_loses_the_lock_meanwhile_is_refused(self, host: Host, state: str) -> None:
        host.overtaken = True
        result = host.apply(state, epoch=6)
        assert (result["result"], host.steps, host.epoch) == (False, [STATES[state]], "7")
        assert "this job has the epoch 6, but a job with the epoch 7" in result["comment"]

    def test_epoch_of_newer_run_is_shown_once(self, host: Host, state: str) -> None:
        raised = {"epoch": {"old": None, "new": 7}}
        result = host.apply(state, test=True, epoch=7)
        assert (result["result"], result["changes"], host.epoch) == (None, raised, None)
        assert host.apply(state, epoch=7)["changes"] == raised
        again = host.apply(state, epoch=7)
        assert (again["result"], again["changes"], again["comment"]) == (
            True,
            {},
            "Nothing to change.",
        )
        assert host.apply(state, test=True, epoch=7)["result"] is True

    def test_manual_job_stores_no_epoch(self, host: Host, state: str) -> None:
        assert host.apply(state)["changes"] == {}
        assert host.epoch is None
        host.path.write_text("7\n")
        assert host.apply(state)["result"] is True
        assert host.epoch == "7"

    def test_changes_of_member_are_shown_with_epoch(self, host: Host, state: str) -> None:
        host.changes = {"added": "cp-1"}
        assert host.apply(state, test=True, epoch=7)["changes"] == {
            "epoch": {"old": None, "new": 7}, "changes": ["added"],
        }  # fmt: skip
        assert host.apply(state, epoch=7)["changes"] == {
            "epoch": {"old": None, "new": 7},
            "added": "cp-1",
        }
        assert host.apply(state, epoch=7)["changes"] == {"added": "cp-1"}


@pytest.fixture
def files(module: Any, tmp_path: Path, patches: ExitStack) -> MemberFiles:
    """Return the files that the states change, with their real steps."""
    member_files = MemberFiles(
        f"{tmp_path}/data", f"{tmp_path}/config", f"{tmp_path}/pod", "127.0.0.9"
    )
    member_files.data.mkdir()
    module.__opts__ = {"test": False}
    patches.enter_context(mock.patch.object(fence, "PATH", str(tmp_path / "epoch")))
    patches.enter_context(
        mock.patch.object(module, "_build_member_files", return_value=member_files)
    )
    return member_files


@pytest.mark.parametrize("state", STATES)
def test_voter_of_another_cluster_fails_the_state(
    module: Any, files: MemberFiles, state: str
) -> None:
    (files.data / "member" / "wal").mkdir(parents=True)
    (files.data / "member" / "wal" / "0.wal").touch()
    own = voter(9, False, name="cp-1", peer_urls=("https://127.0.0.9:2380",), cluster_id=8)
    with (
        mock.patch.object(module, "Etcd", return_value=FakeEtcd(voter(1), own)),
        mock.patch.object(module, "Clock", FakeClock),
    ):
        result = getattr(module, state)("cp-1", "127.0.0.9", [])
    assert (result["result"], result["changes"]) == (False, {})
    assert "has the data of another etcd member" in result["comment"]


def test_new_member_knows_each_peer_url_of_members_with_the_same_name(
    module: Any, files: MemberFiles
) -> None:
    """etcd starts only if it finds the URLs of each member under one name of their own."""
    urls = [f"https://127.0.0.{number}:2380" for number in (1, 2, 3, 9)]
    etcd = FakeEtcd(
        voter(1, name="default", peer_urls=tuple(urls[:2])),
        voter(2, name="default", peer_urls=(urls[2],)),
    )
    with mock.patch.object(module, "Etcd", return_value=etcd):
        assert module.member_added("cp-1", "127.0.0.9", [])["result"] is True
    named: dict[str, list[str]] = {}
    for entry in files.read_config()["initial-cluster"].split(","):
        name, url = entry.split("=")
        named.setdefault(name, []).append(url)
    assert sorted(named.values()) == [urls[:2], [urls[2]], [urls[3]]]
