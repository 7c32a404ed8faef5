"""Run test suites and summarize their results, for ``make test`` and ``make test-slow``.

A suite is a target of the Makefile. Suites run one after another, so that none starves a cluster
of CPU time. A suite that fails does not stop the others.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

# The last line of a pytest run, such as "==== 1 failed, 20 passed in 3.21s ====".
PYTEST_TOTALS = re.compile(r"^=+ (\d+ \w.*?) in [\d.]+s.* =+$", re.MULTILINE)
PYTEST_FAILURE = re.compile(r"^(?:FAILED|ERROR) \S+\.py.*$", re.MULTILINE)
PYTEST_PERCENTAGE = re.compile(r"\[ *\d+%\]")
MAX_LISTED_FAILURES = 10
EXIT_INTERRUPTED = 130
PROGRESS_INTERVAL_S = 30
MAX_PROGRESS_CHARACTERS = 100
# Left over in a developer's shell, these would change what the suites test.
IGNORED_VARIABLES = re.compile(r"MAKEFLAGS|PYTEST_ADDOPTS|INSTALLED|SALT_VERSION|KEEP_LAB|LAB_\w+")


@dataclass(frozen=True)
class Result:
    """The outcome of one suite."""

    suite: str
    passed: bool
    seconds: float
    log: Path


class Runner:
    """Run suites, and print the output of each when it finishes."""

    def __init__(self, log_directory: Path) -> None:
        self.results: dict[str, Result] = {}
        self.is_interrupted = False
        self._log_directory = log_directory
        self._make: subprocess.Popen[bytes] | None = None

    def run(self, suites: Sequence[str]) -> None:
        """Run all suites. After a signal, let the running suite clean up and start no others."""
        self._log_directory.mkdir(parents=True, exist_ok=True)
        signal.signal(signal.SIGINT, self._interrupt)
        signal.signal(signal.SIGTERM, self._interrupt)
        # nohup ignores this one.
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            signal.signal(signal.SIGHUP, self._interrupt)
        for suite in suites:
            if not self.is_interrupted:
                self.results[suite] = self._run_suite(suite)

    def _interrupt(self, *_: object) -> None:
        self.is_interrupted = True
        if self._make and self._make.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._make.pid, signal.SIGINT)

    def _run_suite(self, suite: str) -> Result:
        log = self._log_directory / f"{suite}.log"
        print(f"== {suite}: started; follow it in {log}", flush=True)
        started = time.monotonic()
        self._make = make = start_make(suite, log)
        # The handler could not forward a signal that arrived while make was starting.
        if self.is_interrupted:
            self._interrupt()
        while make.returncode is None:
            try:
                make.wait(PROGRESS_INTERVAL_S)
            except subprocess.TimeoutExpired:
                elapsed = format_duration(time.monotonic() - started)
                print(f"   {suite} after {elapsed}: {read_last_line(log)}", flush=True)
        result = Result(suite, make.returncode == 0, time.monotonic() - started, log)
        outcome = "passed" if result.passed else "FAILED"
        print(log.read_text(errors="replace"))
        print(f"== {suite}: {outcome} in {format_duration(result.seconds)}", flush=True)
        return result


def start_make(target: str, log: Path) -> subprocess.Popen[bytes]:
    """Start a target without the caller's terminal, umask and test options."""
    environment = {
        name: value for name, value in os.environ.items() if not IGNORED_VARIABLES.fullmatch(name)
    }
    with log.open("w") as output:
        return subprocess.Popen(
            ["make", "--no-print-directory", target],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            umask=0o022,
        )


def read_last_line(log: Path) -> str:
    """Return the last line of a log, with pytest's latest percentage if there is one."""
    output = log.read_text(errors="replace")
    line = output.rstrip().rpartition("\n")[2][:MAX_PROGRESS_CHARACTERS]
    return " ".join([*PYTEST_PERCENTAGE.findall(output)[-1:], line])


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
    """Run the suites of the command line. Return 0 only if every suite passed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--logs", type=Path, required=True, help="the directory for the output")
    parser.add_argument("suites", nargs="+", help="targets of the Makefile")
    arguments = parser.parse_args()
    suites = arguments.suites

    started = time.monotonic()
    runner = Runner(arguments.logs)
    runner.run(suites)

    print("== Summary")
    for suite in suites:
        result = runner.results.get(suite)
        print(format_result(result) if result else f"{suite:<14} not run")
    passed = sum(result.passed for result in runner.results.values())
    duration = format_duration(time.monotonic() - started)
    print(f"{passed} of {len(suites)} suites passed in {duration}")
    if runner.is_interrupted:
        return EXIT_INTERRUPTED
    return 0 if passed == len(suites) else 1


if __name__ == "__main__":
    sys.exit(main())
