"""Run test suites and summarize their results. ``make test`` calls this.

A suite is a target of the Makefile. A lane is a list of suites that run one after another, and the
lanes run in parallel. A suite that is listed in several lanes runs once, in the lane that reaches it
first. A suite that fails does not stop the others.
"""

from __future__ import annotations

import argparse
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

# The last line of a pytest run, such as "==== 1 failed, 20 passed in 3.21s ====".
PYTEST_TOTALS = re.compile(r"^=+ (\d+ \w.*?) in [\d.]+s.* =+$", re.MULTILINE)
PYTEST_FAILURE = re.compile(r"^(?:FAILED|ERROR) \S+\.py.*$", re.MULTILINE)
MAX_LISTED_FAILURES = 10
EXIT_INTERRUPTED = 130


@dataclass(frozen=True)
class Result:
    """The outcome of one suite."""

    suite: str
    passed: bool
    seconds: float
    log: Path


class Runner:
    """Run lanes of suites, and print the output of each suite when it finishes."""

    def __init__(self, log_directory: Path) -> None:
        self.results: dict[str, Result] = {}
        self.interrupted = threading.Event()
        self._log_directory = log_directory
        self._output_lock = threading.Lock()
        self._started: set[str] = set()
        self._start_lock = threading.Lock()

    def run(self, lanes: Sequence[Sequence[str]]) -> None:
        """Run all lanes. After Ctrl-C, let the running suites clean up and start no others."""
        self._log_directory.mkdir(parents=True, exist_ok=True)
        with ThreadPoolExecutor(max_workers=len(lanes)) as pool:
            try:
                list(pool.map(self._run_lane, lanes))
            except KeyboardInterrupt:
                self.interrupted.set()

    def _run_lane(self, suites: Sequence[str]) -> None:
        for suite in suites:
            if not self.interrupted.is_set() and self._claim(suite):
                self.results[suite] = self._run_suite(suite)

    def _claim(self, suite: str) -> bool:
        """Return whether no other lane has started this suite, and prevent them from doing so."""
        with self._start_lock:
            is_free = suite not in self._started
            self._started.add(suite)
        return is_free

    def _run_suite(self, suite: str) -> Result:
        log = self._log_directory / f"{suite}.log"
        self._print(f"== {suite}: started; follow it in {log}")
        started = time.monotonic()
        with log.open("w") as output:
            make = subprocess.run(
                ["make", "--no-print-directory", suite],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                check=False,
            )
        if make.returncode == -signal.SIGINT:
            # This thread may notice Ctrl-C before the main thread does.
            self.interrupted.set()
        result = Result(suite, make.returncode == 0, time.monotonic() - started, log)
        outcome = "passed" if result.passed else "FAILED"
        heading = f"== {suite}: {outcome} in {format_duration(result.seconds)}"
        self._print(f"{heading}\n{log.read_text(errors='replace')}")
        return result

    def _print(self, text: str) -> None:
        with self._output_lock:
            print(text, flush=True)


def format_duration(seconds: float) -> str:
    """Format seconds as minutes and seconds, such as ``3m07s``."""
    minutes, remainder = divmod(round(seconds), 60)
    return f"{minutes}m{remainder:02}s"


def format_result(result: Result) -> str:
    """Format a suite's row of the summary, followed by its failed tests."""
    output = result.log.read_text(errors="replace")
    outcome = "passed" if result.passed else "FAILED"
    totals = "; ".join(PYTEST_TOTALS.findall(output))
    row = f"{result.suite:<14} {outcome:<7} {format_duration(result.seconds):>7}  {totals}"
    lines = [row.rstrip()]
    if not result.passed:
        failures = PYTEST_FAILURE.findall(output)[:MAX_LISTED_FAILURES]
        lines += [f"    {failure}" for failure in failures]
        lines.append(f"    see {result.log}, and repeat it with: make {result.suite}")
    return "\n".join(lines)


def main() -> int:
    """Run the lanes of the command line. Return 0 only if every suite passed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--logs", type=Path, required=True, help="the directory for the output")
    parser.add_argument("lanes", nargs="+", type=str.split, help="targets, separated by spaces")
    arguments = parser.parse_args()

    started = time.monotonic()
    runner = Runner(arguments.logs)
    runner.run(arguments.lanes)

    print("== Summary")
    suites = dict.fromkeys(suite for lane in arguments.lanes for suite in lane)
    for suite in suites:
        result = runner.results.get(suite)
        print(format_result(result) if result else f"{suite:<14} not run")
    passed = sum(result.passed for result in runner.results.values())
    duration = format_duration(time.monotonic() - started)
    print(f"{passed} of {len(suites)} suites passed in {duration}")
    if runner.interrupted.is_set():
        return EXIT_INTERRUPTED
    return 0 if passed == len(suites) else 1


if __name__ == "__main__":
    sys.exit(main())
