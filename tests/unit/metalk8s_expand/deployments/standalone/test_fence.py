"""Test that jobs of the newest run pass, jobs of older runs do not, and manual jobs always do."""

from __future__ import annotations

import fcntl
import os
import threading
from pathlib import Path

import mock
import pytest

from metalk8s_expand.deployments.standalone.host import fence
from metalk8s_expand.platform.errors import ConflictError, DeployError, LockedError, SettingsError


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "metalk8s" / "expand-epoch"


def test_first_equal_and_newer_epochs_pass(path: Path) -> None:
    assert fence.check_fencing_epoch(str(path), 5) == {"epoch": {"old": None, "new": 5}}
    assert fence.check_fencing_epoch(str(path), 5) == {}
    assert fence.check_fencing_epoch(str(path), "7") == {"epoch": {"old": 5, "new": 7}}
    assert path.read_text() == "7\n"


@pytest.mark.parametrize("test", [False, True])
def test_older_epoch_is_refused(path: Path, test: bool) -> None:
    fence.check_fencing_epoch(str(path), 7)
    with pytest.raises(
        LockedError, match=r"the epoch 6, but a job with the epoch 7 has already run"
    ) as error:
        fence.check_fencing_epoch(str(path), 6, test=test)
    assert (error.value.retcode, error.value.retry) == (9, False), "a wait ends with it"
    assert str(path) in str(error.value.hint)
    assert path.read_text() == "7\n"


def test_job_without_epoch_passes_and_keeps_stored_epoch(path: Path) -> None:
    assert fence.check_fencing_epoch(str(path), None) == {}
    assert not path.parent.exists()
    fence.check_fencing_epoch(str(path), 7)
    assert fence.check_fencing_epoch(str(path), None) == {}
    assert path.read_text() == "7\n"


def test_epoch_is_not_written_with_test(path: Path) -> None:
    assert fence.check_fencing_epoch(str(path), 5, test=True) == {"epoch": {"old": None, "new": 5}}
    assert not path.parent.exists()


@pytest.mark.parametrize("epoch", [0, -1, True, "", "x", 1.5, [1]])
def test_invalid_epoch_is_refused(path: Path, epoch: object) -> None:
    with pytest.raises(SettingsError, match="is not an epoch"):
        fence.check_fencing_epoch(str(path), epoch)
    assert not path.exists()


def test_concurrent_jobs_store_highest_epoch(path: Path) -> None:
    refused: list[int] = []

    def job(epoch: int) -> None:
        try:
            fence.check_fencing_epoch(str(path), epoch)
        except LockedError:
            refused.append(epoch)

    threads = [threading.Thread(target=job, args=(epoch,)) for epoch in range(1, 31)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert path.read_text() == "30\n"
    assert 30 not in refused


def test_epoch_file_is_atomic_and_for_root_only(path: Path) -> None:
    assert fence.read_epoch(path) is None
    fence.check_fencing_epoch(str(path), 7)
    fence.check_fencing_epoch(str(path), 8)
    assert fence.read_epoch(path) == 8
    assert path.stat().st_mode & 0o777 == 0o600
    assert os.listdir(path.parent) == [path.name], "nothing else is left"


def test_interrupted_write_keeps_epoch_file_usable(tmp_path: Path) -> None:
    left, path = tmp_path / ".epoch.new", tmp_path / "epoch"
    left.write_text("99999999999")
    left.chmod(0o644)
    fence.check_fencing_epoch(str(path), 3)
    assert fence.read_epoch(path) == 3
    assert path.stat().st_mode & 0o777 == 0o600
    assert not left.exists()


@pytest.mark.parametrize("text", ["", "7x", "-1", "1.5", "²", "\x00"])
def test_invalid_epoch_is_reported(tmp_path: Path, text: str) -> None:
    (tmp_path / "epoch").write_text(text)
    with pytest.raises(ConflictError, match="which is not an epoch") as error:
        fence.read_epoch(tmp_path / "epoch")
    assert "remove" in str(error.value.hint)


def test_lock_excludes_other_process_and_times_out(tmp_path: Path) -> None:
    with (
        mock.patch.object(fence, "LOCK_TIMEOUT_S", 0.01),
        mock.patch.object(fence, "LOCK_INTERVAL_S", 0.001),
    ):
        path = tmp_path / "epoch"
        other = os.open(tmp_path, os.O_RDONLY)
        fcntl.flock(other, fcntl.LOCK_EX)
        with (
            pytest.raises(DeployError, match="unlock the epoch of this host"),
            fence.lock_parent_directory(path),
        ):
            raise AssertionError("somebody else is at it")
        os.close(other)
        with fence.lock_parent_directory(path):
            pass


def test_file_system_error_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with (
        pytest.raises(DeployError, match="cannot be stored"),
        fence.lock_parent_directory(tmp_path / "file" / "epoch"),
    ):
        raise AssertionError("there is no such directory")
