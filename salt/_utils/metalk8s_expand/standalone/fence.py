"""Prevent a run that has lost the lock from changing a host, which a Lease alone cannot do.

A frozen run resumes where it stopped, and the jobs that it has started continue without it. So each
job carries the fencing epoch of its run, and each holder of the lock has a higher epoch than all
earlier holders. A host refuses jobs whose epoch is older than the newest that it has seen. A job
without an epoch was started by hand, which is the operator's decision: it passes.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.clients.files import replace_file
from metalk8s_expand.clients.kubernetes.metadata import LEASE_NAME, LEASE_NAMESPACE
from metalk8s_expand.errors import ConflictError, DeployError, SettingsError
from metalk8s_expand.runs.lock_rules import LockLostError

PATH = "/etc/metalk8s/expand-epoch"
# Other processes hold the lock only while they write one file.
LOCK_TIMEOUT_S = 5.0
LOCK_INTERVAL_S = 0.05


def check_fencing_epoch(path: str, epoch: object, test: bool = False) -> dict[str, Any]:
    """Admit a job of this epoch, and store the epoch on the host; return the changes.

    With ``test``, they are pending. Raises LockLostError if a newer run has worked on this host.
    """
    if epoch is None:
        return {}
    # A pillar on the command line may hold the number as text.
    text = "" if isinstance(epoch, bool) else str(epoch)
    if not (text.isascii() and text.isdigit() and int(text)):
        raise SettingsError(
            f"{epoch!r} is not an epoch",
            hint="omit orchestrate:epoch from the pillar when you deploy by hand",
        )
    file, wanted = Path(path), int(text)
    if test:
        return _changes(file, wanted)
    with lock_file(file):
        changes = _changes(file, wanted)
        if changes:
            replace_file(file, f"{wanted}\n", 0o600)
    return changes


def _changes(path: Path, wanted: int) -> dict[str, Any]:
    stored = stored_epoch(path)
    if stored is not None and stored > wanted:
        raise LockLostError(
            f"this job has the epoch {wanted}, but a job with the epoch {stored} has already run "
            "on this host: the run of this job has lost the lock to a newer run, "
            "so nothing was changed",
            hint=(
                "show the newer run: salt-run metalk8s_expand.status. If the host comes from"
                " another cluster, or etcd was restored from an older snapshot: kubectl -n"
                f" {LEASE_NAMESPACE} delete lease {LEASE_NAME}, remove {path} on this host,"
                " run the same"
                " command again"
            ),
            log="/var/log/salt/minion",
        )
    return {} if stored == wanted else {"epoch": {"old": stored, "new": wanted}}


@contextmanager
def lock_file(path: Path) -> Iterator[None]:
    """Lock the file against other processes. Raises DeployError when the file system fails."""

    def attempt() -> bool | Pending:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as exc:
            return Pending((str(exc),))
        return True

    wait = Wait(
        "another process to unlock the epoch of this host",
        LOCK_TIMEOUT_S,
        interval=LOCK_INTERVAL_S,
        hint="find the process that holds it: fuser /etc/metalk8s, and run the same command again",
        error=DeployError,
    )
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            poll_until(wait, attempt, Clock())
            yield
            os.fsync(directory)
        finally:
            os.close(directory)
    except OSError as exc:
        raise DeployError(
            f"the epoch of this host cannot be stored in {path}: {exc}",
            hint="repair the file system",
        ) from exc


def stored_epoch(path: Path) -> int | None:
    """Return the epoch, or None if no run was here. Raises ConflictError if it is no number."""
    try:
        text = path.read_text(encoding="ascii", errors="replace").strip()
    except FileNotFoundError:
        return None
    if not (text.isascii() and text.isdigit()):
        raise ConflictError(
            f"{path} holds {text[:40]!r}, which is not an epoch",
            hint=(
                "make sure that no run works on this host (salt-run jobs.active), then remove"
                f" {path}"
            ),
        )
    return int(text)
