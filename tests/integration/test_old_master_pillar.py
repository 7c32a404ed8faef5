"""The pillar guard is transparent on Salt 3002 too."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests import masters, old_salt
from tests.functional import pillar_compiler
from tests.functional.pillar_trees import assert_guard_is_transparent

pytestmark = pytest.mark.slow


def compile_with_salt_3002(*arguments: Any) -> Any:
    process = subprocess.run(
        [old_salt.find_programs() / "python3.6", "-I", pillar_compiler.__file__],
        input=json.dumps(arguments),
        capture_output=True,
        text=True,
        timeout=masters.LIMIT_S,
        check=False,
    )
    assert process.returncode == 0, process.stderr[-2000:]
    return json.loads(process.stdout)


def test_guard_is_transparent(tmp_path: Path) -> None:
    assert_guard_is_transparent(compile_with_salt_3002, tmp_path)
