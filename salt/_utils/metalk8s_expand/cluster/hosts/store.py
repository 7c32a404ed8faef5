"""The files in which the master keeps what it knows about hosts that may have no Node.

Each kind of record has a directory in the master's cache, with one JSON file for each node name.
Reading changes nothing. Writing and deleting raise OSError.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.salt import cache

Kind = Literal["prepared-hosts", "former-hosts", "abandoned-hosts"]
PREPARED: Kind = "prepared-hosts"
FORMER: Kind = "former-hosts"
ABANDONED: Kind = "abandoned-hosts"


def locate(opts: Mapping[str, Any], kind: Kind, name: str) -> Path:
    """Return the path of a record, which may not exist."""
    return cache.locate_directory(opts) / kind / f"{name}.json"


def list_names(opts: Mapping[str, Any], kind: Kind) -> set[str]:
    return {path.stem for path in (cache.locate_directory(opts) / kind).glob("*.json")}


def read(opts: Mapping[str, Any], kind: Kind, name: str) -> dict[str, Any] | None:
    """Return a record, or None if it is missing or damaged."""
    return cache.load_report(locate(opts, kind, name))


def write(opts: Mapping[str, Any], kind: Kind, name: str, record: Mapping[str, Any]) -> None:
    (cache.ensure_directory(opts) / kind).mkdir(mode=0o700, exist_ok=True)
    replace_file(locate(opts, kind, name), json.dumps(record))
