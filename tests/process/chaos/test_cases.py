"""Test the chaos cases in a new Python process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.chaos import cases as schedule


def test_seed_gives_the_same_run_in_every_process() -> None:
    code = "from tests.chaos import cases; print([str(case) for case in cases.drawn(1, 40)])"
    root = Path(__file__).resolve().parents[3]
    told = {
        subprocess.run(
            [sys.executable, "-c", code], cwd=root, capture_output=True, text=True, check=True
        ).stdout
        for _ in range(2)
    }
    assert told == {f"{[str(case) for case in schedule.drawn(1, 40)]}\n"}


def test_every_kind_has_a_fault_function() -> None:
    code = "from tests.chaos import cases, faults; print(set(faults.FAULTS) == {*cases.AT_BOUNDARIES, *cases.RANDOM, cases.WRITER_KILLED})"
    root = Path(__file__).resolve().parents[3]
    assert (
        subprocess.run(
            [sys.executable, "-c", code], cwd=root, capture_output=True, text=True, check=True
        ).stdout
        == "True\n"
    )
