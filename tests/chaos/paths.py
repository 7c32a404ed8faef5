"""Define where results, failure diagnostics and the record of the bases are stored.

They are outside the source tree: below the lab's cache, or in $CHAOS_DIR.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# A base depends on the code in MADE_OF. A result stays valid while that code and the modules that
# evaluate it are unchanged. It does not depend on the other modules: a new fault leaves the
# existing faults as they are, and a result contains its case for comparison.
MADE_OF = ("salt", "lab", "packaging/bundle")
JUDGES = ("invariants", "linearizability", "etcd_state", "workload", "replacements")
PROVEN = (*MADE_OF, *(f"tests/chaos/{name}.py" for name in JUDGES))


@dataclass(frozen=True)
class Place:
    """The harness's working directory."""

    root: Path

    @property
    def results(self) -> Path:
        return self.root / "results.jsonl"

    @property
    def bases(self) -> Path:
        """The file that records the digest of the code from which the bases were built."""
        return self.root / "bases.json"

    @property
    def keys(self) -> Path:
        """The directory with copies of the cluster's client certificates during a run."""
        return self.root / "keys"

    def evidence(self, name: str) -> Path:
        """Return the directory for a run's logs and diagnostics."""
        return self.root / "runs" / name


def from_environment() -> Place:
    """Return the directory from the environment, or the default."""
    cache = os.environ.get("METALK8S_LAB_CACHE", "/var/cache/metalk8s-expand-lab")
    return Place(Path(os.environ.get("CHAOS_DIR") or f"{cache}/chaos").absolute())


def tree() -> str:
    """Return which deployment the lab's master serves: ``own`` (standalone) or ``134``."""
    return os.environ.get("LAB_TREE") or "own"


def fingerprint(parts: tuple[str, ...], repository: Path = REPOSITORY) -> str:
    """Return a 12-digit hexadecimal digest of files and directories, committed or not.

    Tool caches are excluded. LAB_TREE is included, because the bases and results of one deployment
    do not apply to the other.
    """
    digest = hashlib.sha256(tree().encode())
    for part in parts:
        top = repository / part
        for path in sorted(
            candidate for candidate in (top, *top.rglob("*")) if candidate.is_file()
        ):
            name = path.relative_to(repository)
            if not any(component.startswith((".", "__pycache__")) for component in name.parts):
                digest.update(f"{name}\0".encode() + path.read_bytes() + b"\0")
    return digest.hexdigest()[:12]


def commit(repository: Path = REPOSITORY) -> str:
    """Return the commit, with the mark ``-dirty`` if the tree has uncommitted changes."""
    command = ["git", "-C", str(repository), "describe", "--always", "--dirty", "--abbrev=12"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    return process.stdout.strip() or "unknown"
