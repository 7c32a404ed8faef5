"""Read, accept and delete minion keys on the Salt master."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.salt_calls.keys import KeyManager
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

# The key directories, in order of precedence.
ACCEPTED = "minions"
# Salt denies a key if it already has another one for that minion ID.
DENIED = "minions_denied"
UNACCEPTED = ("minions_pre", "minions_rejected", DENIED)
KEY_DIRECTORIES = (ACCEPTED, *UNACCEPTED)

# Salt compares every key with every name, so for more names it is faster to read all keys.
MAX_NAMES_PER_MATCH = 50
# Salt's default for ``keys.cache_driver``.
FILE_CACHE_DRIVER = "localfs_key"


class Keys:
    """The minion keys on this master. Names are matched exactly, never as globs."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)

    def public_key(self, minion: str) -> tuple[str, str] | None:
        """Return the state and the PEM text of a minion's key, or None if the master has no key.

        The state is the name of Salt's key directory, such as ``minions`` for an accepted key or
        ``minions_pre`` for a pending one. Key files are read directly, because Salt would list all
        keys to find one.
        """
        if self._stores_files():
            return self._read_key_file(minion)
        for directory, keys in KeyManager(self._opts).read(minion).items():
            if minion in keys:
                return str(directory), str(keys[minion])
        return None

    def is_accepted(self, minion: str) -> bool:
        key = self.public_key(minion)
        return key is not None and key[0] == ACCEPTED

    def read_unaccepted(self, minion: str) -> list[str]:
        """Return the PEM text of each pending, rejected or denied key of a minion."""
        if self._stores_files():
            files = [self._read_key_file(minion, [directory]) for directory in UNACCEPTED]
            return [file[1] for file in files if file]
        by_directory = KeyManager(self._opts).read(minion)
        keys = [by_directory.get(directory, {}).get(minion) for directory in UNACCEPTED]
        return [_get_first_key(key) for key in keys if key]

    def list_denied(self) -> set[str]:
        return set(self._list_names(DENIED))

    def locate_denied(self, minion: str) -> Path:
        return Path(str(self._opts["pki_dir"])) / DENIED / minion

    def public_keys(self, minions: Iterable[str]) -> dict[str, str]:
        """Map each of these minions to the PEM text of its key, whether accepted or not.

        Minions without a key are omitted. If a minion has several keys, the accepted one takes
        precedence.
        """
        requested = set(minions)
        if self._stores_files():
            files = {name: self._read_key_file(name) for name in requested}
            return {name: file[1] for name, file in files.items() if file}
        keys = KeyManager(self._opts)
        known = {
            name for names in keys.list_names().values() for name in names if name in requested
        }
        if not known:
            return {}
        match: list[str] | str = sorted(known) if len(known) <= MAX_NAMES_PER_MATCH else "*"
        by_directory = keys.read(match)
        public_keys_by_name: dict[str, str] = {}
        # The accepted keys come last and replace the others.
        for directory in reversed(KEY_DIRECTORIES):
            for name, key in by_directory.get(directory, {}).items():
                if name in known:
                    public_keys_by_name[str(name)] = _get_first_key(key)
        return public_keys_by_name

    def accept(self, minion: str) -> bool:
        """Accept a minion's pending key, and return whether the master then has it as accepted."""
        log.debug("accepting the pending key of minion %s", sanitize(minion))
        KeyManager(self._opts).accept(minion)
        return self.is_accepted(minion)

    def add(self, minion: str, public_key: str) -> None:
        """Store an accepted key for a minion that has not contacted the master yet.

        The caller must have verified the key's origin, and that the minion has no key yet.
        """
        log.debug("storing an accepted key for minion %s", sanitize(minion))
        if KeyManager(self._opts).store_in_cache(minion, public_key):
            return
        directory = Path(self._opts["pki_dir"]) / ACCEPTED
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(directory / minion, public_key.encode("ascii"), mode=None)

    def delete(self, minion: str) -> bool:
        """Delete all keys of a minion, and return whether there were any."""
        keys = KeyManager(self._opts)
        listing = keys.list_names().items()
        matches = {directory: [minion] for directory, names in listing if minion in names}
        if matches:
            log.debug("deleting the key of minion %s from %s", sanitize(minion), list(matches))
            keys.delete(matches)
        return bool(matches)

    def accepted(self) -> list[str]:
        """Return the names of all accepted minions."""
        return self._list_names(ACCEPTED)

    def _list_names(self, directory: str) -> list[str]:
        """Return the names of the minions in a key directory.

        The directory is listed directly: Salt 3008 reads every key to list them, which takes
        over a second for thousands.
        """
        if not self._stores_files():
            return list(KeyManager(self._opts).list_names().get(directory, ()))
        # Like Salt, treat a missing or unreadable directory as empty.
        with suppress(OSError):
            files = os.scandir(Path(str(self._opts["pki_dir"])) / directory)
            with files:
                return sorted(
                    file.name for file in files if file.is_file() and not file.name.startswith(".")
                )
        return []

    def _read_key_file(
        self, minion: str, directories: Iterable[str] = KEY_DIRECTORIES
    ) -> tuple[str, str] | None:
        """Return the directory name and the PEM text of a minion's key file, or None."""
        if "/" in minion or minion.startswith("."):
            return None
        for directory in directories:
            path = Path(str(self._opts["pki_dir"])) / directory / minion
            with suppress(OSError):
                return directory, path.read_text(encoding="utf-8", errors="replace")
        return None

    def _stores_files(self) -> bool:
        """Return whether the master stores keys as files, which is the default in all versions."""
        cluster_id = self._opts.get("cluster_id")
        return (
            not cluster_id
            and self._opts.get("keys.cache_driver", FILE_CACHE_DRIVER) == FILE_CACHE_DRIVER
        )


def _get_first_key(key: Any) -> str:
    """Return ``key`` as a string, or its first element if it is a list.

    Salt 3008 returns a list for denied keys, because one minion name can have several.
    """
    return str(key[0] if isinstance(key, (list, tuple)) and key else key)
