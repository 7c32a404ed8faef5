"""Preflight thresholds and time limits: the numbers that an operator can set, with defaults."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from metalk8s_expand.nodes.roles import DECLARABLE, ETCD, INFRA, MASTER, NODE, REGISTRY
from metalk8s_expand.parsing import scalars
from metalk8s_expand.parsing.reader import Reader

LARGE = 1_000_000_000


def _number(default: int, least: int, most: int, meaning: str) -> int:
    """Define a number that the pillar may set within these limits."""
    return field(default=default, metadata={"range": (least, most), "meaning": meaning})


def _by_role(defaults: Mapping[str, int], least: int, most: int, meaning: str) -> Mapping[str, int]:
    """Define a number for each role. The largest among the node's roles applies."""
    return field(
        default_factory=lambda: dict(defaults),
        metadata={"range": (least, most), "meaning": meaning},
    )


@dataclass(frozen=True)
class Thresholds:
    """Thresholds by name; the name ends with the unit.

    ``docs/generate.py`` writes them into the schema, the example and the reference.
    """

    clock_skew_s: int = _number(
        5,
        1,
        3_600,
        "Seconds between the host's clock and the master's, and the median of all hosts.",
    )
    cpus: Mapping[str, int] = _by_role(
        {MASTER: 2, ETCD: 2, INFRA: 1, NODE: 1, REGISTRY: 1}, 1, 4_096, "Processors, by role."
    )
    memory_mb: Mapping[str, int] = _by_role(
        {MASTER: 1_700, ETCD: 900, INFRA: 900, NODE: 900, REGISTRY: 900},
        0,
        LARGE,
        "Megabytes of memory, by role.",
    )
    disk_mb: Mapping[str, int] = _by_role(
        dict.fromkeys(DECLARABLE, 5_000),
        0,
        LARGE,
        "Free megabytes where images, Pods and etcd's data will be, by role.",
    )
    disk_inodes: int = _number(50_000, 0, LARGE, "Free inodes, where the file system counts them.")
    fsync_warning_ms: int = _number(
        10,
        1,
        60_000,
        "Milliseconds within which 99 of 100 writes are on the disk. A slower disk is a warning."
        " etcd advises 10.",
    )
    fsync_error_ms: int = _number(
        100,
        1,
        60_000,
        "Milliseconds as above. A slower disk is an error. 100 is the interval of etcd's heartbeat."
        " Not below `fsync_warning_ms`.",
    )
    connect_timeout_s: int = _number(
        3,
        1,
        60,
        "Seconds for one connection: `dns`, `api`, `artifacts`, `salt-master`, `etcd-peers`.",
    )
    etcd_window_s: int = _number(
        10, 1, 60, "Seconds for which a new member listens for the others: `etcd-inbound`."
    )
    probe_timeout_s: int = _number(
        20, 5, 120, "Seconds for the whole probe of a host. Longer than the two before it."
    )


# The smallest and the largest value that the pillar may set for each number.
RANGES: Mapping[str, tuple[int, int]] = {
    item.name: item.metadata["range"] for item in fields(Thresholds)
}
DESCRIPTIONS: Mapping[str, str] = {
    item.name: item.metadata["meaning"] for item in fields(Thresholds)
}


def parse_thresholds(reader: Reader) -> Thresholds:
    """Return the thresholds of ``preflight: thresholds``, with defaults for missing keys.

    The reader notes problems.
    """
    plain = Thresholds()
    values: dict[str, Any] = {}
    for key, limits in RANGES.items():
        default = getattr(plain, key)
        if isinstance(default, Mapping):
            section = reader.section(key)
            values[key] = {
                role: section.take(role, scalars.integer(*limits), number)
                for role, number in default.items()
            }
            section.finish()
        else:
            values[key] = reader.take(key, scalars.integer(*limits), default)
    reader.finish()
    thresholds = Thresholds(**values)
    contradictions = []
    if thresholds.fsync_error_ms < thresholds.fsync_warning_ms:
        remedy = f"write at least {thresholds.fsync_warning_ms}, the value of fsync_warning_ms"
        contradictions.append(("fsync_error_ms", "is smaller than fsync_warning_ms", remedy))
    # The probe must finish its waits early enough to send its answer in time.
    for key in ("connect_timeout_s", "etcd_window_s"):
        if getattr(thresholds, key) >= thresholds.probe_timeout_s:
            remedy = f"write less than {thresholds.probe_timeout_s}, the value of probe_timeout_s"
            problem = "is not shorter than the time limit of the probe"
            contradictions.append((key, problem, remedy))
    for key, problem, remedy in contradictions:
        reader.note(reader.at(key), getattr(thresholds, key), problem, remedy)
    return thresholds


def get_largest(by_role: Mapping[str, int], roles: Iterable[str]) -> int:
    """Return the largest value among these roles; a role that is not declarable counts as 0."""
    return max((by_role.get(role, 0) for role in roles), default=0)
