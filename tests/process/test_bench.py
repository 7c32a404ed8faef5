"""Test the output of the benchmarks as a program."""

import subprocess
import sys

from tests.extension import ROOT
from tests.timing import HANG_S

RUN_PART_THAT_WARNS = """
import runpy
from bench import fleet
from tests.lab import hosts
fleet.measure_round = lambda: hosts.log.warning("an expected failure") or []
runpy.run_module("bench", run_name="__main__")
"""


def test_results_come_after_the_warnings_of_the_lab():
    output = subprocess.run(
        [sys.executable, "-u", "-c", RUN_PART_THAT_WARNS, "fleet"],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=HANG_S,
        check=False,
    ).stdout

    assert output.rindex("an expected failure") < output.index("== results")
