"""Save the reports of runs, and of attempts: commands that were refused, crashed or were killed.

A report is only for later reference, so a failure to collect or save it never fails the run.
Attempts have their own files, so that they never push out the reports of finished runs. Such a
file's name has the attempt's ID, and that of the last run that had finished by then.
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
from metalk8s_expand.platform.console.salt_output import adapt_result
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.messages import Hint, Notice, build_command
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.sanitize import escape_control_chars, sanitize
from metalk8s_expand.runs.locking import holder
from metalk8s_expand.runs.reports.html_report import render_html
from metalk8s_expand.runs.reports.loader import INTERRUPTED_CODE
from metalk8s_expand.runs.reports.render import HistoryEntry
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
    versions: Versions = dict.fromkeys(("metalk8s", "kubernetes", "etcd"))
    versions.update(metalk8s_expand=__version__, salt=supported.read_salt_version())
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
        add_note(report, Notice("html-report-not-written", escape_control_chars(note)))
    try:
        report["log"] = str(cache.save_report(opts, report))
    except Exception as error:
        log.exception("run %s: the report was not written", run_id)
        report["log"] = None
        cause = f"{type(error).__name__}: {error}"
        note = f"the report was not written: {cause}; this output is its only copy"
        add_note(report, Notice("report-not-written", escape_control_chars(note)))
    return report


def save_html_report(opts: Mapping[str, Any], run_id: str, report: Mapping[str, Any]) -> Path:
    return cache.save_html_report(opts, run_id, build_page(report))


def build_page(report: Mapping[str, Any]) -> str:
    """Return the HTML report, with commands in the form that this operator types."""
    # Values from other systems can have any type. Render what the JSON file would contain.
    data = json.loads(json.dumps(report, default=str))
    # One by one, because each text is searched for all the commands that come with it.
    nodes = [adapt_result(node) for node in data.pop("nodes", None) or ()]
    return render_html({**adapt_result(data), "nodes": nodes})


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
            code=INTERRUPTED_CODE,
            hint=Hint("repeat its command; to see where it stopped: ", build_command("status")),
        )
        self._save(error, self.started, process=holder.identify_process())

    def fail(self, error: ExpandError, now: float) -> None:
        """Save the report, in place of those of the same command with the same error."""
        # The milliseconds set it apart from a run that has started in the same second.
        self.run_id = self.run_id or f"{holder.format_run_id(now)}{int(now % 1 * 1000):03}"
        for path in _list_attempts(self.opts):
            earlier = cache.load_report(path) or {}
            if (earlier.get("attempt"), _get_code(earlier)) == (self.title, error.code):
                _delete(path)
        self._save(error, now, tracebacks=tracebacks.take())
        _saved_errors.add(error)

    def discard(self) -> None:
        _delete(*_list_attempts(self.opts, run_id=self.run_id))

    def _save(self, error: ExpandError, now: float, **details: object) -> None:
        self.discard()
        _delete(*_list_attempts(self.opts)[: 1 - MAX_STORED_ATTEMPTS])
        report = Report(self.run_id, (), self.started, now - self.started, False, error.retcode)
        data = {
            **report.as_dict(),
            "attempt": self.title,
            "command": self.command,
            "error": error.as_dict(),
            "versions": self.versions,
            # Programs find these keys in every report.
            "unchanged": False,
            "cluster": {"before": None, "after": None},
            "phases": [],
            "tracebacks": [],
            "page": None,
            **details,
        }
        try:
            last_run = next(reversed(cache.index_reports(self.opts)), "")
            path = cache.ensure_directory(self.opts) / f"attempt-{self.run_id}-{last_run}.json"
            # Even on a full disk, an empty file shows that the last run is not the latest.
            path.touch(mode=0o600)
            replace_file(path, json.dumps({**data, "log": str(path)}, default=str), concurrent=True)
        except OSError as failure:
            log.warning("the report of %s was not written: %s", self.title, failure)


def is_saved(error: ExpandError) -> bool:
    return error in _saved_errors


def index_all(opts: Mapping[str, Any]) -> dict[str, Path]:
    return _index_ended_attempts(opts) | cache.index_reports(opts)


def index_latest(opts: Mapping[str, Any], max_runs: int) -> dict[str, Path]:
    """Return by ID the reports of the last finished runs, and then of the attempts since."""
    runs = dict(list(cache.index_reports(opts).items())[-max_runs:])
    attempts = _index_ended_attempts(opts, last_run=next(reversed(runs), ""))
    return runs | dict(list(attempts.items())[-MAX_LISTED_ATTEMPTS:])


def list_recent_runs(opts: Mapping[str, Any], limit: int) -> list[HistoryEntry]:
    """Summarize the reports of ``index_latest``. A damaged one must not break ``status``."""
    entries: list[HistoryEntry] = []
    for run_id, path in index_latest(opts, limit).items():
        report = cache.load_report(path) or {}
        nodes = report.get("nodes") or ()
        command = report.get("command") or report.get("attempt")
        entries.append(
            {
                "id": run_id,
                "command": escape_control_chars(command) if command else None,
                "ok": report.get("ok"),
                "retcode": report.get("retcode"),
                "interrupted": _get_code(report) == INTERRUPTED_CODE if report else None,
                "nodes": len(nodes) if report else None,
                "failed": sum(not node.get("ok") for node in nodes) if report else None,
                "elapsed": report.get("elapsed"),
            }
        )
    return entries


def find_command(opts: Mapping[str, Any], run_id: str) -> str | None:
    """Return the command that repeats a run without a result, with all its options."""
    paths = _list_attempts(opts, run_id=glob.escape(run_id))
    return (cache.load_report(paths[0]) or {}).get("command") if paths else None


def _get_code(report: Mapping[str, Any]) -> object:
    return (report.get("error") or {}).get("code")


def _index_ended_attempts(opts: Mapping[str, Any], last_run: str = "*") -> dict[str, Path]:
    return {
        path.name.split("-")[1]: path
        for path in _list_attempts(opts, last_run=last_run)
        if not holder.is_running((cache.load_report(path) or {}).get("process", ""))
    }


def _list_attempts(opts: Mapping[str, Any], run_id: str = "*", last_run: str = "*") -> list[Path]:
    with suppress(OSError):
        return sorted(cache.locate_directory(opts).glob(f"attempt-{run_id}-{last_run}.json"))
    return []


def _delete(*paths: Path) -> None:
    for path in paths:
        with suppress(OSError):
            path.unlink()
