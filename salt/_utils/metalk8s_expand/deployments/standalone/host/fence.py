"""Fencing: prevent a run that has lost the lock from changing a host.

The lock alone cannot guarantee this: a suspended run resumes where it stopped, and the Salt jobs
that it started continue without it. Each job therefore carries the epoch of its run, a fencing
token that is higher for each new holder of the lock. A host stores the highest epoch that it has
seen, and rejects jobs with a lower one.

A job without an epoch was started manually. That is the operator's decision, so it is allowed.
"""

from __future__ import annotations

import fcntl
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypedDict

from metalk8s_expand.platform.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.platform.errors import ConflictError, DeployError, SettingsError
from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.kubernetes.objects import LEASE_NAME, LEASE_NAMESPACE
from metalk8s_expand.platform.messages import Command, Hint, build_command, to_notice
from metalk8s_expand.runs.locking.rules import LockLostError

log = logging.getLogger(__name__)

PATH = "/etc/metalk8s/expand-epoch"
# Other processes hold the file lock only while they write one small file.
LOCK_TIMEOUT_S = 5.0
LOCK_INTERVAL_S = 0.05


class EpochChange(TypedDict):
    old: int | None
    new: int


class FenceChanges(TypedDict, total=False):
    epoch: EpochChange


def check_fencing_epoch(path: str, epoch: object, test: bool = False) -> FenceChanges:
    """Reject a Salt job whose sender has lost the lock, or else store its epoch.

    Raise LockLostError if the file ``path`` has a higher epoch. An ``epoch`` of None always passes.

    Return the old and the new epoch, or {} if nothing changes. With ``test``, nothing is stored.
    """
    if epoch is None:
        return {}
    job_epoch = _parse_epoch(epoch)
    file = Path(path)
    if test:
        return _compare_epoch(file, job_epoch)
    with lock_parent_directory(file):
        changes = _compare_epoch(file, job_epoch)
        if changes:
            log.debug("Raising the fencing epoch of this host to %d", job_epoch)
            replace_file(file, f"{job_epoch}\n", 0o600)
    return changes


def _parse_epoch(epoch: object) -> int:
    # A pillar given on the command line may contain the number as a string.
    text = str(epoch)
    if not _is_decimal(text) or int(text) == 0:
        raise SettingsError(
            f"{epoch!r} is not an epoch",
            code="invalid-epoch",
            hint="omit orchestrate:epoch from the pillar when you deploy by hand",
        )
    return int(text)


def _is_decimal(text: str) -> bool:
    return text.isascii() and text.isdigit()


def _compare_epoch(path: Path, job_epoch: int) -> FenceChanges:
    stored_epoch = read_epoch(path)
    if stored_epoch is not None and stored_epoch > job_epoch:
        raise LockLostError(
            f"this job has the epoch {job_epoch}, but a job with the epoch {stored_epoch} has"
            " already run on this host: the run of this job has lost the lock to a newer run,"
            " so nothing was changed",
            hint=Hint(
                "show the newer run: ",
                build_command("status"),
                ". If the host comes from another cluster, or etcd was restored from an older"
                " snapshot: ",
                Command(f"kubectl -n {LEASE_NAMESPACE} delete lease {LEASE_NAME}"),
                f", remove {path} on this host, run the same command again",
            ),
            log="/var/log/salt/minion",
        )
    if stored_epoch == job_epoch:
        return {}
    return {"epoch": {"old": stored_epoch, "new": job_epoch}}


@contextmanager
def lock_parent_directory(path: Path) -> Iterator[None]:
    """Hold an exclusive ``flock`` on the directory of ``path``, and fsync it afterward."""

    def try_lock() -> bool | Pending:
        try:
            fcntl.flock(directory_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return Pending((to_notice("it still holds the lock"),))
        return True

    wait = Wait(
        "another process to unlock the epoch of this host",
        LOCK_TIMEOUT_S,
        interval=LOCK_INTERVAL_S,
        hint=Hint(
            "to find the process that holds it, run as root on the node: ",
            Command("fuser -v /etc/metalk8s"),
        ),
        error=DeployError,
        code="epoch-file-locked",
    )
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        directory_fd = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            poll_until(wait, try_lock, Clock())
            yield
            os.fsync(directory_fd)
        finally:
            os.close(directory_fd)
    except OSError as error:
        raise DeployError(
            f"the epoch of this host cannot be stored in {path}: {error}",
            code="epoch-file-unwritable",
            hint="check that the file system of /etc on the node is writable and not full",
        ) from error


def read_epoch(path: Path) -> int | None:
    """Return the highest epoch that this host has seen, as stored in ``path``.

    Return None if the file does not exist. Raise ConflictError if it does not contain a number.
    """
    try:
        text = path.read_text(encoding="ascii", errors="replace").strip()
    except FileNotFoundError:
        return None
    if not _is_decimal(text):
        raise ConflictError(
            f"{path} holds {text[:40]!r}, which is not an epoch",
            code="epoch-file-corrupt",
            hint=Hint(
                "make sure that no run is working on this host (",
                Command("salt-run jobs.active"),
                f"), then remove {path}",
            ),
        )
    return int(text)
