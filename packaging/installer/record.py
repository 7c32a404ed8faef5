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
    """The content of installed.json."""

    # The name of the tree that was installed last.
    tree_name: str
    # The digests that the installer has written, by path. While a file is being replaced, both its
    # old and its new digest are listed.
    files: Dict[str, List[str]]
    # The ID of a salt-master container that predates the current configuration, or empty.
    stale_container_id: str
    # Whether the minions still have to be synced. If so, salt-api may also still need its restart.
    minion_sync_pending: bool


def read_record(host: Host) -> Record:
    """Return the record, which is empty if nothing is installed. Raise if it is corrupt."""
    text = host.read_text(paths.RECORD_FILE)
    if text is None:
        return Record(tree_name="", files={}, stale_container_id="", minion_sync_pending=False)
    try:
        stored = json.loads(text)
        files = {}
        for path, digests in stored["files"].items():
            # Earlier versions also listed the pillar files, which are now recognized by content.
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
    """Store the record. Other versions of the installer read it too, so the keys are fixed."""
    stored = {
        "tree": record.tree_name,
        "files": record.files,
        "restart": record.stale_container_id,
        "minions": record.minion_sync_pending,
    }
    text = json.dumps(stored, indent=1, sort_keys=True) + "\n"
    host.write_file(paths.RECORD_FILE, text.encode("utf-8"), 0o600)


def add_files(record: Record, new_digests: Dict[str, str]) -> Record:
    """Return a record that also accepts the given digest for each path."""
    files = {path: list(digests) for path, digests in record.files.items()}
    for path, digest in new_digests.items():
        accepted = files.setdefault(path, [])
        if digest not in accepted:
            accepted.append(digest)
    return record._replace(files=files)


def build_final_record(
    host: Host, record: Record, tree_name: str, desired_digests: Dict[str, str]
) -> Record:
    """Return the record of a finished installation: its files, and older ones that still exist."""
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
    unmodified = select_unmodified(host, record, candidates)
    return [path for path in candidates if path not in unmodified and host.has_file(path)]
