"""Record a run on the master: the cluster before and after it, its report and its page.

The record is for people who read it later, so a failure here never ends the run.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt import cache
from metalk8s_expand.cluster.access import list_members
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.errors import ExpandError
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.cluster_state import describe_cluster
from metalk8s_expand.runs.reports.html_report import render_html
from metalk8s_expand.sanitize import escape_control_chars

log = logging.getLogger(__name__)


def read_cluster_state(cluster: ClusterContext) -> dict[str, Any] | None:
    """Return the Nodes and the members of etcd, or None if the API does not answer."""
    try:
        members = list_members(cluster.access())
        return describe_cluster(cluster.kube.nodes(), members)
    except ExpandError as error:
        log.warning("the report does not have the state of the cluster: %s", error)
        return None


def save_report(run: RunContext, data: dict[str, Any]) -> dict[str, Any]:
    """Save the report of the active run and its page; return it with its file as ``log``.

    A file that cannot be written is a note in the report, not a failure of the run.
    """
    opts = run.cluster.opts
    run.exit_code["retcode"] = data["retcode"]
    try:
        data["page"] = str(save_html_report(opts, str(data["id"]), data))
    except Exception as error:
        log.exception("run %s: the page of the report was not written", data["id"])
        reason = f"{type(error).__name__}: {error}"
        data["notes"].append(
            escape_control_chars(f"the page of the report was not written: {reason}")
        )
    try:
        data["log"] = str(cache.save_report(opts, data))
    except Exception as error:
        log.exception("run %s: the report was not written", data["id"])
        data["log"] = None
        reason = f"the report was not written: {type(error).__name__}: {error}"
        data["notes"].append(escape_control_chars(f"{reason}; this output is its only copy"))
    return data


def save_html_report(opts: Mapping[str, Any], name: str, data: Mapping[str, Any]) -> Path:
    """Save the page of a run; return its path."""
    # The report has keys and values of foreign systems, so the page gets what a file would hold.
    plain = json.loads(json.dumps(data, default=str))
    return cache.save_html_report(opts, name, render_html(plain, cache.CompiledTemplates(opts)))
