"""Save the reports of runs, and of attempts: commands that were refused, crashed or were killed.

A report is only for later reference, so a failure to collect or save it never fails the run.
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

from metalk8s_expand import __version__, supported
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.messages import Hint, Problem, build_command, to_problem
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.sanitize import escape_control_chars, sanitize
from metalk8s_expand.runs.locking import holder
from metalk8s_expand.runs.reports.html_report import render_html
from metalk8s_expand.runs.reports.render import HistoryEntry, summarize_run
from metalk8s_expand.runs.reports.report import ClusterStateData, Report, add_note, describe_cluster

log = logging.getLogger(__name__)


# The version of each component, or None if it could not be read.
Versions = dict[str, str | None]

MAX_STORED_ATTEMPTS = 20
MAX_LISTED_ATTEMPTS = 3

# An error that a run has saved passes the runner's boundary too, which knows less about it.
_saved_errors: WeakSet[ExpandError] = WeakSet()


def read_versions(cluster: ClusterContext | None) -> Versions:
    """Without a cluster, return only those of the Salt master."""
    versions: Versions = {
        "metalk8s_expand": __version__,
        "metalk8s": None,
        "salt": supported.read_salt_version(),
        "kubernetes": None,
        "etcd": None,
    }
    if cluster is None:
        return versions
    # After one timeout, the other requests would only add theirs. The bug that is being
    # reported may strike here too.
    try:
        if version := cluster.version():
            versions["metalk8s"] = version.items[0]
        if server := cluster.kube.request("GET", "/version"):
            versions["kubernetes"] = sanitize(server.get("gitVersion"))
        if etcd := cluster.connect_etcd():
            versions["etcd"] = sanitize(etcd.read_version())
    except Exception as error:
        log.info("the report lacks some versions, because of %s", type(error).__name__)
    return versions


# Store the reports of attempts: commands that were refused, have crashed or were killed.
#
# They are kept apart from the reports of finished runs, so that they never push those out. A file's
# name has the attempt's ID, and that of the last run that had finished by then.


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


def read_cluster_state(cluster: ClusterContext) -> ClusterStateData | None:
    """Read the Nodes and etcd members for a report. Return None if the API server fails."""
    try:
        members = cluster.list_members()
        return describe_cluster(cluster.kube.nodes(), members)
    except ExpandError as error:
        log.warning("cannot read the state of the cluster for the report: %s", error)
        return None


def save_report(opts: Mapping[str, Any], report: dict[str, Any]) -> dict[str, Any]:
    """Add the paths of the files as ``page`` and ``log``, or a note if one cannot be written."""
    run_id = str(report["id"])
    report["tracebacks"] = tracebacks.take()
    try:
        report["page"] = str(save_html_report(opts, run_id, report))
    except Exception as error:
        log.exception("run %s: the HTML report was not written", run_id)
        note = f"the HTML report was not written: {tracebacks.record(error)}"
        report["tracebacks"] += tracebacks.take()
        add_note(report, Problem("html-report-not-written", escape_control_chars(note)))
    try:
        report["log"] = str(cache.save_report(opts, report))
    except Exception as error:
        log.exception("run %s: the report was not written", run_id)
        report["log"] = None
        cause = f"{type(error).__name__}: {error}"
        note = f"the report was not written: {cause}; this output is its only copy"
        add_note(report, Problem("report-not-written", escape_control_chars(note)))
    else:
        log.debug("run %s: saved the report as %s", run_id, report["log"])
    return report


def save_html_report(opts: Mapping[str, Any], run_id: str, report: Mapping[str, Any]) -> Path:
    # Values from other systems can have any type. Render what the JSON file would contain.
    stored_form = json.loads(json.dumps(report, default=str))
    return cache.save_html_report(opts, run_id, render_html(stored_form))
