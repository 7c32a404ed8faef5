"""Files below the master's cache directory: reports, plans and the host keys of declarations."""

from __future__ import annotations

import gzip
import json
import logging
import os
import tempfile
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import jinja2
from jinja2.bccache import Bucket

from metalk8s_expand.clients.salt.master import read_extension_options

log = logging.getLogger(__name__)


NAME = "metalk8s_expand"
# A later run compares its facts with a stored plan. A plan of thousands of nodes has some
# megabytes, so the number is limited.
KEPT_PLANS = 10
# Events cause runs too, and the report of a fleet has megabytes.
KEPT_REPORTS = 200
# A report of more characters is compressed: that of a thousand nodes has four megabytes of steps.
READABLE_REPORT = 1_000_000
# A page can be made again from its report, and has up to two megabytes.
KEPT_PAGES = 50


def locate_directory(opts: Mapping[str, Any]) -> Path:
    """Return the path of the directory, which may not exist yet."""
    return Path(str(opts["cachedir"])) / NAME


def ensure_directory(opts: Mapping[str, Any]) -> Path:
    """Create the directory, readable by its user only, and return it."""
    folder = locate_directory(opts)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    return folder


class CompiledTemplates(jinja2.BytecodeCache):
    """Jinja's compiled templates. A run that changes nothing spends a tenth of its time on one."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = opts

    def load_bytecode(self, bucket: Bucket) -> None:
        # A damaged file raises what pickle and marshal raise. Jinja then compiles the template.
        with suppress(Exception):
            bucket.bytecode_from_string(
                (locate_directory(self._opts) / f"template-{bucket.key}").read_bytes()
            )

    def dump_bytecode(self, bucket: Bucket) -> None:
        _write(ensure_directory(self._opts) / f"template-{bucket.key}", bucket.bytecode_to_string())


def save_report(opts: Mapping[str, Any], report: Mapping[str, Any]) -> Path:
    """Store a report as JSON, keep the newest reports, and return its path."""
    text = json.dumps(report, separators=(",", ":"), sort_keys=True, default=str)
    file = ensure_directory(opts) / f"report-{report['id']}.json"
    if len(text) > READABLE_REPORT:
        kept = _write(file.with_name(f"{file.name}.gz"), gzip.compress(text.encode()))
    else:
        kept = _write(file, text)
    for old in list_reports(opts)[: -_kept_reports(opts)]:
        if old != kept:
            old.unlink(missing_ok=True)
    return kept


def _kept_reports(opts: Mapping[str, Any]) -> int:
    """Return the number in the master's configuration. A wrong one is no reason to lose reports."""
    number = read_extension_options(opts).get("keep_reports", KEPT_REPORTS)
    if isinstance(number, int) and not isinstance(number, bool) and number > 0:
        return number
    log.warning(
        "metalk8s_expand:keep_reports of the master's configuration is %r: write a number of at"
        " least 1; until then %d reports are kept",
        number,
        KEPT_REPORTS,
    )
    return KEPT_REPORTS


def locate_html_report(opts: Mapping[str, Any], run: str) -> Path:
    """Return the path of the page of a run, which may not exist."""
    return locate_directory(opts) / f"report-{run}.html"


def save_html_report(opts: Mapping[str, Any], run: str, page: str) -> Path:
    """Store the page of a run beside its report, keep the newest pages, and return its path."""
    kept = _write(ensure_directory(opts) / locate_html_report(opts, run).name, page)
    for old in sorted(ensure_directory(opts).glob("report-*.html"))[:-KEPT_PAGES]:
        if old != kept:
            old.unlink(missing_ok=True)
    return kept


def list_reports(opts: Mapping[str, Any]) -> list[Path]:
    """Return the stored reports, oldest first."""
    return sorted(ensure_directory(opts).glob("report-*.json*"))


def index_reports(opts: Mapping[str, Any]) -> dict[str, Path]:
    """Return the stored reports by the ID of their run, oldest first."""
    return {
        path.name.partition(".")[0].removeprefix("report-"): path for path in list_reports(opts)
    }


def load_report(path: Path) -> dict[str, Any] | None:
    """Return a stored report, or None if it is not readable."""
    try:
        stored = path.read_bytes()
        report = json.loads(gzip.decompress(stored) if path.suffix == ".gz" else stored)
    except (OSError, ValueError, EOFError, zlib.error):
        return None
    return report if isinstance(report, dict) else None


def save_plan(opts: Mapping[str, Any], plan: Mapping[str, Any]) -> Path:
    """Store a plan under its digest, keep the newest ``KEPT_PLANS`` plans, and return its path."""
    kept = _write(
        ensure_directory(opts) / f"plan-{plan['digest']}.json",
        json.dumps(plan, sort_keys=True, default=str),
    )
    newest = sorted(
        ensure_directory(opts).glob("plan-*.json"),
        key=lambda file: file.stat().st_mtime,
        reverse=True,
    )
    for old in newest[KEPT_PLANS:]:
        old.unlink(missing_ok=True)
    return kept


def load_plan(opts: Mapping[str, Any], digest: str) -> dict[str, Any] | None:
    """Return the plan whose digest begins with this.

    Return None when no stored plan matches or several do.
    """
    if not digest.isalnum():
        return None
    matches = list(ensure_directory(opts).glob(f"plan-{digest}*.json"))
    # A file that cannot be read is as none: the digest then decides.
    return load_report(matches[0]) if len(matches) == 1 else None


def locate_configuration_directory(opts: Mapping[str, Any]) -> Path:
    """Return the project's directory beside the master's configuration, which survives a restart.

    Creates it, for its user only.
    """
    directory = Path(opts.get("conf_file") or "/etc/salt/master").parent / "metalk8s-expand"
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def store_file(folder: str, name: str, text: str) -> str:
    """Return the path of the file ``name`` in a folder; write it only when its text differs."""
    file = Path(folder) / name
    if not file.is_file() or file.read_text(encoding="utf-8") != text:
        # ``parents=True`` ignores the mode for parent directories, so each is created by itself.
        for parent in (file.parent.parent, file.parent):
            parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        _write(file, text)
    return str(file)


def _write(target: Path, content: str | bytes) -> Path:
    """Write a file atomically: other processes may read it at the same time."""
    handle, written = tempfile.mkstemp(prefix=".", dir=target.parent)
    try:
        with os.fdopen(handle, "wb") as stream:
            stream.write(content.encode() if isinstance(content, str) else content)
        os.replace(written, target)
    except OSError:
        # The part would take the last room of a full disk, and no later run deletes it.
        Path(written).unlink(missing_ok=True)
        raise
    return target
