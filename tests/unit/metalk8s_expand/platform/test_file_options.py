"""The permissions and the durability of replaced files."""

import os
import stat
from pathlib import Path
from unittest import mock

import pytest

from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.salt import cache


@pytest.mark.parametrize(("mode", "expected"), [(None, 0o640), (0o644, 0o644), (0o600, 0o600)])
def test_umask_applies_only_without_a_mode(tmp_path: Path, mode: int | None, expected: int) -> None:
    previous = os.umask(0o027)
    try:
        replace_file(tmp_path / "key", "text", mode)
    finally:
        os.umask(previous)
    assert stat.S_IMODE((tmp_path / "key").stat().st_mode) == expected


def test_generated_files_do_not_wait_for_the_disk(tmp_path: Path) -> None:
    with mock.patch.object(os, "fsync") as fsync:
        assert Path(cache.store_file(str(tmp_path), "stub", "text")).read_text() == "text"
        fsync.assert_not_called()
        replace_file(tmp_path / "key", "text")
        assert fsync.call_count == 2
