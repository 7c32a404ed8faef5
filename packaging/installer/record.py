"""Read and write installed.json, the record of installed files and unfinished work.

Files and restarts are recorded before they happen. The next run can therefore finish the work of a
killed one, and can tell the installer's files from those that an operator modified.
"""

import json
from typing import Dict, List, NamedTuple, Sequence

from . import paths
from .errors import ExitCode, InstallError
from .host import Host


class Record(NamedTuple):
    """The content of installed.json: which files the installer wrote, and what is left to do."""

    # The directory name (VERSION-DIGEST) of the most recently installed copy of the archive.
    tree_name: str
    # The SHA-256 digests of the content that the installer has written, by path. While a file is
    # being replaced, both its old and its new digest are listed.
    files: Dict[str, List[str]]
    # The ID of a salt-master container that was started before the configuration changed, and so
    # must be restarted. Empty if no restart is pending.
    stale_container_id: str
    # Whether the minions still have to be synced. If so, salt-api may also still need its restart.
    minion_sync_pending: bool

    def supports_salt_3002(self) -> bool:
        """Return whether the installed files include those for MetalK8s 128 to 133."""
        return any(f"/{paths.SALT_3002_TREE}/" in path for path in self.files)


def read_record(host: Host) -> Record:
    """Return the content of installed.json, the installer's list of files and unfinished work.

    The record is empty if nothing is installed. Raise InstallError if the file is corrupt.
    """
    text = host.read_text(paths.RECORD_FILE)
    if text is None:
        return Record(tree_name="", files={}, stale_container_id="", minion_sync_pending=False)
    try:
        stored = json.loads(text)
        files = {}
        for path, digests in stored["files"].items():
            # Skip the pillar files that earlier versions of the installer list. Whether those were
            # edited is decided from their text instead.
            if not path.startswith(paths.PILLAR_LINK + "/"):
                files[path] = [str(digest) for digest in digests]
        return Record(
            tree_name=str(stored["tree"]),
            files=files,
            stale_container_id=str(stored["restart"]),
            minion_sync_pending=bool(stored["minions"]),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise InstallError(
            ExitCode.CONFLICT, f"{paths.RECORD_FILE} is corrupt: {error}: restore it"
        ) from error


def write_record(host: Host, record: Record) -> None:
    """Write installed.json. Other installer versions read it, so its keys must not change."""
    stored = {
        "tree": record.tree_name,
        "files": record.files,
        "restart": record.stale_container_id,
        "minions": record.minion_sync_pending,
    }
    text = json.dumps(stored, indent=1, sort_keys=True) + "\n"
    host.write_file(paths.RECORD_FILE, text.encode("utf-8"), 0o600)


def add_files(record: Record, new_digests: Dict[str, str]) -> Record:
    """Return a copy of ``record`` that also lists these files as written by the installer.

    ``new_digests`` maps paths to SHA-256 digests. A path keeps its earlier digests, so that neither
    its old nor its new content is mistaken for an operator's edit.
    """
    files = {path: list(digests) for path, digests in record.files.items()}
    for path, digest in new_digests.items():
        accepted = files.setdefault(path, [])
        if digest not in accepted:
            accepted.append(digest)
    return record._replace(files=files)


def build_final_record(
    host: Host, record: Record, tree_name: str, desired_digests: Dict[str, str]
) -> Record:
    """Return what installed.json must contain once the installation has finished.

    It lists the files in ``desired_digests``, plus those in ``record`` that still exist, and has no
    pending restart or sync.
    """
    files = {}
    for path, digests in record.files.items():
        digest = host.hash_file(path)
        if digest:
            files[path] = [digest] if digest in digests else digests
    for path, digest in desired_digests.items():
        files[path] = [digest]
    return Record(tree_name, files, stale_container_id="", minion_sync_pending=False)


def select_unmodified(host: Host, record: Record, candidates: Sequence[str]) -> List[str]:
    """Return the files that still have content written by the installer."""
    return [path for path in candidates if host.hash_file(path) in record.files.get(path, ())]


def select_modified(host: Host, record: Record, candidates: Sequence[str]) -> List[str]:
    """Return the files that exist with content that the installer did not write."""
    unmodified = set(select_unmodified(host, record, candidates))
    return [path for path in candidates if path not in unmodified and host.has_file(path)]
