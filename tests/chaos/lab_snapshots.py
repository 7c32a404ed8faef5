"""Manage the bases that runs start from: lab snapshots with one, two and three etcd members.

The harness builds them once for each version of the code.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from tests.chaos import lab_hosts
from tests.chaos.cases import ADDRESSES, BASES, HOSTS, pillar
from tests.chaos.lab_hosts import ChaosError
from tests.chaos.paths import MADE_OF, Place, fingerprint

BUILD_S = 7200.0


def snapshot(base: int) -> str:
    return f"chaos-{base}"


def ensure(place: Place, wanted: set[int]) -> None:
    """Build the bases up to the largest in ``wanted``, reusing those built from this code."""
    code = fingerprint(MADE_OF)
    existing = _known(place, code)
    if wanted <= existing:
        return
    if not existing:
        print("making a new lab", flush=True)
        lab_hosts.lab("destroy")
        lab_hosts.lab("up", "--nodes", str(HOSTS), timeout=BUILD_S)
    else:
        lab_hosts.lab("rollback", snapshot(max(existing)))
        ready(max(existing))
    for base in range(max(existing, default=0) + 1, max(wanted) + 1):
        _make(base)
        existing.add(base)
        place.root.mkdir(parents=True, exist_ok=True)
        place.bases.write_text(
            json.dumps({"code": code, "lab": lab_hosts.LAB, "bases": sorted(existing)})
        )


def _known(place: Place, code: str) -> set[int]:
    try:
        record = json.loads(place.bases.read_text())
    except (FileNotFoundError, ValueError):
        return set()
    if record.get("code") != code or record.get("lab") != lab_hosts.LAB:
        return set()
    snapshot_names = lab_hosts.snapshots()
    available = {base for base in record["bases"] if snapshot(base) in snapshot_names}
    # Each base is built from the previous one, so a gap makes all of them unusable.
    return available if available == set(range(1, len(available) + 1)) else set()


def _make(base: int) -> None:
    """Add one control-plane node to the previous base, and take a snapshot."""
    print(f"making the base with {base} members", flush=True)
    if base > 1:
        lab_hosts.declare(pillar(BASES[base][1:]))
        process = lab_hosts.on(
            lab_hosts.BOOTSTRAP,
            "salt-run",
            "--out=json",
            "metalk8s_expand.expand",
            timeout=900,
            check=False,
        )
        if process.returncode:
            raise ChaosError(
                f"the base with {base} members: expand ended with"
                f" {process.returncode}\n{process.stdout[-3000:]}{process.stderr[-2000:]}"
            )
    ready(base)
    lab_hosts.lab("snapshot", snapshot(base))
    ready(base)


def begin(base: int, names: Iterable[str]) -> None:
    """Restore a base, start these hosts, and wait until the control plane works."""
    lab_hosts.lab("rollback", snapshot(base), "--start", *names)
    ready(base)


def rest() -> None:
    """Stop the hosts; disks and snapshots stay."""
    lab_hosts.lab("down")


def ready(base: int) -> None:
    """Wait until the base's control plane works; raise ``ChaosError`` with the last problem."""
    lab_hosts.until("the Salt master", lab_hosts.master_problem, 120)
    for name in BASES[base]:
        lab_hosts.until(
            f"the API server of {name}",
            lambda name=name: lab_hosts.api_problem(name, ADDRESSES[name]),
            240,
        )  # type: ignore[misc]
    lab_hosts.until("the minions", lambda: lab_hosts.minions_problem(BASES[base]), 180)
    lab_hosts.until("the Nodes", lambda: lab_hosts.nodes_problem(BASES[base]), 240)
