"""Save the report of a run on the master, as JSON and as HTML.

A report is only for later reference, so a failure to collect or save it never fails the run.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.sanitize import escape_control_chars
from metalk8s_expand.runs.reports.cluster_state import describe_cluster
from metalk8s_expand.runs.reports.html_report import render_html
from metalk8s_expand.runs.reports.schema import ClusterStateData, add_note

log = logging.getLogger(__name__)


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
