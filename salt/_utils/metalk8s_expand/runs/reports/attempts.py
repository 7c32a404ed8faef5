"""Store the reports of attempts: commands that were refused, have crashed or were killed.

They are kept apart from the reports of finished runs, so that they never push those out. A file's
name has the attempt's ID, and that of the last run that had finished by then.
"""

from __future__ import annotations

import glob
import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from weakref import WeakSet

from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.hints import Hint, build_command
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.locking import holder
from metalk8s_expand.runs.reports.history import HistoryEntry, summarize_run
from metalk8s_expand.runs.reports.report import Report
from metalk8s_expand.runs.reports.versions import Versions

log = logging.getLogger(__name__)

MAX_STORED_ATTEMPTS = 20
MAX_LISTED_ATTEMPTS = 3

# An error that a run has saved passes the runner's boundary too, which knows less about it.
_saved_errors: WeakSet[ExpandError] = WeakSet()


@dataclass
class Attempt:
    """One call of a command, until it has saved the report of a finished run."""

    opts: Mapping[str, Any]
    # The function, and the nodes if they are known to be valid.
    title: str
    # In seconds since the epoch.
    started: float
    # The command that repeats it, if its arguments are valid.
    command: str | None = None
    # Empty until it holds the lock.
    run_id: str = ""
    versions: Versions = field(default_factory=dict)

    def begin(self, run_id: str, versions: Versions) -> None:
        """Save in advance the report that applies if this process ends without another."""
        self.run_id, self.versions = run_id, versions
        error = ExpandError(
            "the run has ended without a result, as happens if it is killed",
            code="run-interrupted",
            hint=Hint("repeat its command; to see where it stopped: ", build_command("status")),
        )
        self._write({**self._describe(error, self.started), "process": holder.identify_process()})

    def fail(self, error: ExpandError, now: float) -> None:
        """Save the report, in place of those of the same command with the same error."""
        # The milliseconds set it apart from a run that has started in the same second.
        self.run_id = self.run_id or f"{holder.format_run_id(now)}{int(now % 1 * 1000):03}"
        for path in _list_files(self.opts):
            earlier = cache.load_report(path) or {}
            code = (earlier.get("error") or {}).get("code")
            if (earlier.get("attempt"), code) == (self.title, error.code):
                _delete(path)
        self._write({**self._describe(error, now), "tracebacks": tracebacks.take()})
        _saved_errors.add(error)

    def discard(self) -> None:
        for path in _list_files(self.opts, run_id=self.run_id):
            _delete(path)

    def _describe(self, error: ExpandError, now: float) -> dict[str, Any]:
        notes = [Problem(error.code, error.headline, error.node)]
        notes += [
            each if isinstance(each, Problem) else to_problem(Hint(each)) for each in error.problems
        ]
        if error.hint:
            notes.append(to_problem(Hint("do next: ", error.hint)))
        elapsed = now - self.started
        report = Report(self.run_id, (), self.started, elapsed, False, error.retcode, tuple(notes))
        return {
            **report.as_dict(),
            "attempt": self.title,
            "command": self.command,
            "unchanged": False,
            "cluster": {"before": None, "after": None},
            "phases": [],
            "error": error.as_dict(),
            "versions": self.versions,
            "tracebacks": [],
            "page": None,
        }

    def _write(self, report: Mapping[str, Any]) -> None:
        self.discard()
        for old in _list_files(self.opts)[: 1 - MAX_STORED_ATTEMPTS]:
            _delete(old)
        try:
            last_run = next(reversed(cache.index_reports(self.opts)), "")
            path = cache.ensure_directory(self.opts) / f"attempt-{self.run_id}-{last_run}.json"
            # Even on a full disk, an empty file shows that the last run is not the latest.
            path.touch(mode=0o600)
            replace_file(
                path, json.dumps({**report, "log": str(path)}, default=str), concurrent=True
            )
        except OSError as error:
            log.warning("the report of %s was not written: %s", self.title, error)


def is_saved(error: ExpandError) -> bool:
    return error in _saved_errors


def index_latest(opts: Mapping[str, Any], max_runs: int) -> dict[str, Path]:
    """Return by ID the reports of the last finished runs, and then of the attempts since."""
    runs = dict(list(cache.index_reports(opts).items())[-max_runs:])
    attempts = _index_ended(_list_files(opts, last_run=next(reversed(runs), "")))
    return runs | dict(list(attempts.items())[-MAX_LISTED_ATTEMPTS:])


def index_all(opts: Mapping[str, Any]) -> dict[str, Path]:
    return _index_ended(_list_files(opts)) | cache.index_reports(opts)


def list_recent_runs(opts: Mapping[str, Any], limit: int) -> list[HistoryEntry]:
    """Summarize the last ``limit`` finished runs, and the attempts since. The oldest is first."""
    paths = index_latest(opts, limit)
    return [summarize_run(run_id, cache.load_report(path)) for run_id, path in paths.items()]


def find_command(opts: Mapping[str, Any], run_id: str) -> str | None:
    """Return the command that repeats a run without a result, with all its options."""
    reports = (
        cache.load_report(path) or {} for path in _list_files(opts, run_id=glob.escape(run_id))
    )
    return next((report.get("command") for report in reports), None)


def _index_ended(paths: list[Path]) -> dict[str, Path]:
    return {
        path.name.split("-")[1]: path
        for path in paths
        if not holder.is_running((cache.load_report(path) or {}).get("process", ""))
    }


def _list_files(opts: Mapping[str, Any], run_id: str = "*", last_run: str = "*") -> list[Path]:
    with suppress(OSError):
        return sorted(cache.locate_directory(opts).glob(f"attempt-{run_id}-{last_run}.json"))
    return []


def _delete(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
