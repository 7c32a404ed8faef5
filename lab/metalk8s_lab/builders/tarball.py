"""Write reproducible tar archives: sorted, without timestamps, and owned by root.

The same files always produce the same bytes.
"""

from __future__ import annotations

import io
import os
import tarfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, order=True)
class Entry:
    """An archive member. It is a directory unless ``source``, ``content`` or ``link`` is set."""

    # The path in the archive.
    name: str
    mode: int = 0o755
    # The file on disk from which to read the content.
    source: Path | None = None
    # The content itself.
    content: bytes | None = None
    # The target of a symbolic link.
    link: str | None = None


def write(target: Path, entries: Iterable[Entry]) -> None:
    """Write a tar archive of the entries, adding entries for any missing parent directories.

    Raise ``ValueError`` if two entries have the same name.
    """
    by_name: dict[str, Entry] = {}
    for entry in entries:
        if entry.name in by_name:
            raise ValueError(f"{target.name}: {entry.name} is given twice")
        by_name[entry.name] = entry
    for name in list(by_name):
        for parent in Path(name).parents:
            if str(parent) != ".":
                by_name.setdefault(str(parent), Entry(str(parent)))
    with tarfile.open(target, "w", format=tarfile.GNU_FORMAT) as archive:
        for _, entry in sorted(by_name.items()):
            _add(archive, entry)


def _add(archive: tarfile.TarFile, entry: Entry) -> None:
    info = tarfile.TarInfo(entry.name)
    info.mode = entry.mode
    if entry.link is not None:
        info.type = tarfile.SYMTYPE
        info.linkname = entry.link
        archive.addfile(info)
    elif entry.source is not None:
        info.size = entry.source.stat().st_size
        with entry.source.open("rb") as file:
            archive.addfile(info, file)
    elif entry.content is not None:
        info.size = len(entry.content)
        archive.addfile(info, io.BytesIO(entry.content))
    else:
        info.type = tarfile.DIRTYPE
        archive.addfile(info)


def walk_tree(
    root: Path, prefix: str, keep: Callable[[str], bool] = lambda _: True
) -> Iterator[Entry]:
    """Yield an entry for each file and symbolic link below ``root``, named ``prefix/PATH``.

    ``keep`` receives each path relative to ``root``. If it rejects a directory, everything in that
    directory is skipped.
    """
    for directory, subdirectories, files in os.walk(root):
        parent = Path(directory)
        links = [name for name in subdirectories if (parent / name).is_symlink()]
        subdirectories[:] = [
            name
            for name in subdirectories
            if name not in links and keep(str((parent / name).relative_to(root)))
        ]
        for name in [*files, *links]:
            path = parent / name
            relative_path = str(path.relative_to(root))
            if not keep(relative_path):
                continue
            if path.is_symlink():
                yield Entry(f"{prefix}/{relative_path}", mode=0o777, link=os.readlink(path))
            elif path.is_file():
                yield Entry(
                    f"{prefix}/{relative_path}", mode=path.stat().st_mode & 0o777, source=path
                )
