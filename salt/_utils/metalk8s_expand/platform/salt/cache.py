"""Store this extension's files on the Salt master, mostly in the master's cache directory.

Besides reports and plans, there are records about hosts that may have no Node. Each kind of record
has a directory, with one JSON file for each node name. Writing and deleting raise OSError.
"""

from __future__ import annotations

import gzip
import json
import logging
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.parsing.scalars import unquote_number
from metalk8s_expand.platform.salt.master import read_extension_options

log = logging.getLogger(__name__)


DIRECTORY_NAME = "metalk8s_expand"
# Plans are stored for the commands that pass their digest. An approval may take days, in which any
# number of previews can be made. With thousands of nodes, each plan takes several megabytes.
MAX_STORED_PLANS = 1000
MAX_STORED_PLAN_BYTES = 256 * 2**20
# Reports accumulate because Salt's reactor can also run commands, without an operator. In a large
# cluster, each report takes megabytes.
DEFAULT_MAX_STORED_REPORTS = 200
# Longer reports are compressed. The steps of a thousand nodes take four megabytes.
MAX_UNCOMPRESSED_REPORT_LENGTH = 1_000_000
# An HTML report takes up to two megabytes, and can be regenerated from the JSON report.
MAX_STORED_HTML_REPORTS = 50

RecordKind = Literal[
    "prepared-hosts", "held-keys", "former-hosts", "abandoned-hosts", "spent-digests"
]


def locate_directory(opts: Mapping[str, Any]) -> Path:
    return Path(str(opts["cachedir"])) / DIRECTORY_NAME


def ensure_directory(opts: Mapping[str, Any]) -> Path:
    folder = locate_directory(opts)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    return folder


def save_report(opts: Mapping[str, Any], report: Mapping[str, Any]) -> Path:
    """Store the report of a run, and delete the oldest ones."""
    text = json.dumps(report, separators=(",", ":"), sort_keys=True, default=str)
    file = ensure_directory(opts) / f"report-{report['id']}.json"
    if len(text) > MAX_UNCOMPRESSED_REPORT_LENGTH:
        path = _write(file.with_name(f"{file.name}.gz"), gzip.compress(text.encode()))
    else:
        path = _write(file, text)
    _delete_others(list_reports(opts)[: -_read_report_retention(opts)], path)
    return path


def _delete_others(expired: Iterable[Path], newest: Path) -> None:
    for path in expired:
        if path != newest:
            path.unlink(missing_ok=True)


def _read_report_retention(opts: Mapping[str, Any]) -> int:
    option = read_extension_options(opts).get("keep_reports", DEFAULT_MAX_STORED_REPORTS)
    number = unquote_number(option)
    if isinstance(number, int) and not isinstance(number, bool) and number > 0:
        return number
    log.warning(
        "metalk8s_expand:keep_reports in the master's configuration is %r: write a number of at"
        " least 1; until then %d reports are kept",
        number,
        DEFAULT_MAX_STORED_REPORTS,
    )
    return DEFAULT_MAX_STORED_REPORTS


def locate_html_report(opts: Mapping[str, Any], run: str) -> Path:
    return locate_directory(opts) / f"report-{run}.html"


def save_html_report(opts: Mapping[str, Any], run: str, page: str) -> Path:
    path = _write(ensure_directory(opts) / locate_html_report(opts, run).name, page)
    _delete_others(sorted(path.parent.glob("report-*.html"))[:-MAX_STORED_HTML_REPORTS], path)
    return path


def list_reports(opts: Mapping[str, Any]) -> list[Path]:
    """Return the paths of the stored JSON reports, oldest first."""
    return sorted(locate_directory(opts).glob("report-*.json*"))


def index_reports(opts: Mapping[str, Any]) -> dict[str, Path]:
    """Map the ID of each run with a stored JSON report to that report's path, oldest first."""
    paths = list_reports(opts)
    return {path.name.partition(".")[0].removeprefix("report-"): path for path in paths}


def load_report(path: Path) -> dict[str, Any] | None:
    """Return a stored report, or None if it is unreadable."""
    try:
        content = path.read_bytes()
        report = json.loads(gzip.decompress(content) if path.suffix == ".gz" else content)
    except (OSError, ValueError, EOFError, zlib.error):
        return None
    return report if isinstance(report, dict) else None


def save_plan(opts: Mapping[str, Any], plan: Mapping[str, Any], kind: str = "plan") -> Path:
    """Store a plan, and delete the oldest ones. ``kind`` keeps the commands' plans apart."""
    text = json.dumps(plan, sort_keys=True, default=str)
    path = _write(ensure_directory(opts) / f"{kind}-{plan['digest']}.json", text)
    stats = {file: file.stat() for file in path.parent.glob(f"{kind}-*.json")}
    total_size = 0
    for count, file in enumerate(sorted(stats, key=lambda each: -stats[each].st_mtime), start=1):
        total_size += stats[file].st_size
        if file != path and (count > MAX_STORED_PLANS or total_size > MAX_STORED_PLAN_BYTES):
            file.unlink(missing_ok=True)
    return path


def delete_plans(
    opts: Mapping[str, Any], prefix: str, is_selected: Callable[[Mapping[str, Any]], bool]
) -> None:
    """Delete the selected plans among those whose kind starts with ``prefix``, if possible."""
    for path in locate_directory(opts).glob(f"{prefix}*.json"):
        if is_selected(load_report(path) or {}):
            with suppress(OSError):
                path.unlink()


def load_plan(opts: Mapping[str, Any], digest: str, kind: str = "plan") -> dict[str, Any] | None:
    """Return the only plan with this digest, which may be abbreviated like a Git commit ID."""
    if not digest.isalnum():
        return None
    matches = list(locate_directory(opts).glob(f"{kind}-{digest}*.json"))
    # An unreadable plan counts as missing. The caller can still compare the digest alone.
    return load_report(matches[0]) if len(matches) == 1 else None


def locate_record(opts: Mapping[str, Any], kind: RecordKind, name: str) -> Path:
    return locate_directory(opts) / kind / f"{name}.json"


def list_records(opts: Mapping[str, Any], kind: RecordKind) -> set[str]:
    return {path.stem for path in (locate_directory(opts) / kind).glob("*.json")}


def load_record(opts: Mapping[str, Any], kind: RecordKind, name: str) -> dict[str, Any] | None:
    """Return a record, or None if it is missing or damaged."""
    return load_report(locate_record(opts, kind, name))


def save_record(
    opts: Mapping[str, Any], kind: RecordKind, name: str, record: Mapping[str, Any]
) -> None:
    (ensure_directory(opts) / kind).mkdir(mode=0o700, exist_ok=True)
    replace_file(locate_record(opts, kind, name), json.dumps(record))


def ensure_configuration_directory(opts: Mapping[str, Any]) -> Path:
    """Create ``metalk8s-expand/`` next to the master's configuration file, and return its path.

    The directory is accessible only to its owner. It is for files that must survive a restart of
    the master, which the cache directory may not.
    """
    directory = Path(opts.get("conf_file") or "/etc/salt/master").parent / "metalk8s-expand"
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def store_file(folder: str, name: str, text: str) -> str:
    """Write a file unless it already has this text, and return its path."""
    file = Path(folder) / name
    if not file.is_file() or file.read_text(encoding="utf-8") != text:
        # ``parents=True`` ignores the mode for parent directories, so each is created by itself.
        for parent in (file.parent.parent, file.parent):
            parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # There may be one for each node, and the next call rewrites a damaged one.
        _write(file, text, durable=False)
    return str(file)


def _write(target: Path, content: str | bytes, *, durable: bool = True) -> Path:
    replace_file(target, content, concurrent=True, durable=durable)
    log.debug("wrote %s", target)
    return target
