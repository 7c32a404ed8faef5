"""Remember the hosts that were removed with ``force=True``, to recognize them if they return.

Such a host was not wiped. The master's cache has one file for each node name.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.sanitize import sanitize


class AbandonedHost(NamedTuple):
    address: str
    # The fingerprint of its minion key, or empty if the master no longer had that.
    key: str


def list_names(cluster: ClusterContext) -> set[str]:
    return {path.stem for path in _locate_directory(cluster).glob("*.json")}


def read(cluster: ClusterContext, name: str) -> list[AbandonedHost]:
    """Return the abandoned hosts of a node. A damaged record has none."""
    record = cache.load_report(_locate_directory(cluster) / f"{name}.json") or {}
    try:
        return [
            AbandonedHost(sanitize(host["address"]), str(host["key"])) for host in record["hosts"]
        ]
    except (KeyError, TypeError):
        return []


def add(cluster: ClusterContext, name: str, address: str) -> None:
    """Record the node's current host. Call this before its minion key is deleted."""
    key = _read_fingerprint(cluster, name)
    hosts = read(cluster, name)
    if not any(host.address == address and key in ("", host.key) for host in hosts):
        _write(cluster, name, [*hosts, AbandonedHost(address, key)])


def forget_current(cluster: ClusterContext, name: str) -> None:
    """Forget a host that has been deployed again with its old minion key."""
    if hosts := read(cluster, name):
        key = _read_fingerprint(cluster, name)
        _write(cluster, name, [host for host in hosts if host.key != key])


def _read_fingerprint(cluster: ClusterContext, name: str) -> str:
    key = cluster.keys().public_key(name)
    return compute_fingerprint(key[1]) if key else ""


def _write(cluster: ClusterContext, name: str, hosts: Sequence[AbandonedHost]) -> None:
    cache.ensure_directory(cluster.opts)
    directory = _locate_directory(cluster)
    directory.mkdir(mode=0o700, exist_ok=True)
    record = {"hosts": [host._asdict() for host in hosts]}
    replace_file(directory / f"{name}.json", json.dumps(record))


def _locate_directory(cluster: ClusterContext) -> Path:
    return cache.locate_directory(cluster.opts) / "abandoned-hosts"
