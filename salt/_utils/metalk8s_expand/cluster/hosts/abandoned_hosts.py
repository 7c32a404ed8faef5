"""Remember the hosts that were removed with ``force=True``, to recognize them if they return.

Such a host was not wiped.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.sanitize import sanitize

KIND: cache.RecordKind = "abandoned-hosts"


class AbandonedHost(NamedTuple):
    address: str
    # The fingerprint of its minion key, or empty if the master no longer had that.
    key: str


def list_names(cluster: ClusterContext) -> set[str]:
    return cache.list_records(cluster.opts, KIND)


def read(cluster: ClusterContext, name: str) -> list[AbandonedHost]:
    """Return the abandoned hosts of a node. A damaged record has none."""
    record = cache.load_record(cluster.opts, KIND, name) or {}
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
    cache.save_record(cluster.opts, KIND, name, {"hosts": [host._asdict() for host in hosts]})
