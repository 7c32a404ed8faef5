"""Apart from the master's declaration, pillars are the same with and without the pillar guard."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.functional.pillar_compiler import compile_pillars
from tests.functional.pillar_trees import assert_guard_is_transparent


@pytest.mark.slow
def test_guard_is_transparent(tmp_path: Path) -> None:
    assert_guard_is_transparent(compile_pillars, tmp_path)
