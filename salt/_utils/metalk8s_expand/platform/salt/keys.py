"""Read, accept, hold and delete minion keys on the Salt master.

A *held* key has been verified, and is kept in our cache instead of in Salt's directories. Its name
stays taken, but the master neither trusts the minion nor counts it as a target.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt_calls.master import KeyManager
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

# The key directories, in order of precedence.
ACCEPTED = "minions"
# Salt denies a key if it already has another one for that minion ID.
DENIED = "minions_denied"
PENDING = "minions_pre"
REJECTED = "minions_rejected"
UNACCEPTED = (PENDING, REJECTED, DENIED)
KEY_DIRECTORIES = (ACCEPTED, *UNACCEPTED)
# This takes precedence over the keys that anyone can send, but not over an operator's rejection.
HELD: cache.RecordKind = "held-keys"

# Salt compares every key with every name, so for more names it is faster to read all keys.
MAX_NAMES_PER_MATCH = 50
# Salt's default for ``keys.cache_driver``.
FILE_CACHE_DRIVER = "localfs_key"


class Keys:
    """The minion keys on this master. Names are matched exactly, never as globs."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)

    def public_key(self, minion: str) -> tuple[str, str] | None:
        """Return the directory, such as ``minions_pre``, and the PEM text of a minion's key."""
        key = next(self._read_keys(minion, KEY_DIRECTORIES), None)
        if key and key[0] == ACCEPTED:
            return key
        held = (cache.load_record(self._opts, HELD, minion) or {}).get("key")
        return next(self._read_keys(minion, [REJECTED]), (HELD, str(held))) if held else key

    def is_accepted(self, minion: str) -> bool:
        key = self.public_key(minion)
        return key is not None and key[0] == ACCEPTED

    def is_verified(self, minion: str) -> bool:
        key = self.public_key(minion)
        return key is not None and key[0] in (ACCEPTED, HELD)

    def read_unaccepted(self, minion: str) -> list[str]:
        """Return the PEM text of each pending, rejected or denied key of a minion."""
        return [key for _, key in self._read_keys(minion, UNACCEPTED)]

    def list_denied(self) -> set[str]:
        return set(self._list_names(DENIED))

    def locate_denied(self, minion: str) -> Path:
        return Path(str(self._opts["pki_dir"])) / DENIED / minion

    def public_keys(self, minions: Iterable[str]) -> dict[str, str]:
        """Return the PEM text of each minion that has a key, preferably of an accepted one."""
        requested = set(minions)
        if self._stores_files():
            return self._read_each(requested)
        held = requested & cache.list_records(self._opts, HELD)
        return self._read_together(requested) | self._read_each(held)

    def _read_each(self, minions: Iterable[str]) -> dict[str, str]:
        return {name: key[1] for name in minions if (key := self.public_key(name))}

    def _read_together(self, requested: Collection[str]) -> dict[str, str]:
        keys = KeyManager(self._opts)
        known = {
            name for names in keys.list_names().values() for name in names if name in requested
        }
        if not known:
            return {}
        match: list[str] | str = sorted(known) if len(known) <= MAX_NAMES_PER_MATCH else "*"
        by_directory = keys.read(match)
        # The accepted keys come last and replace the others.
        return {
            str(name): _get_first_key(key)
            for directory in reversed(KEY_DIRECTORIES)
            for name, key in by_directory.get(directory, {}).items()
            if name in known
        }

    def accept(self, minion: str) -> bool:
        """Accept a minion's held or pending key, and return whether it is then accepted."""
        log.debug("accepting the key of minion %s", sanitize(minion))
        directory, key = self.public_key(minion) or ("", "")
        pending = dict(self._read_keys(minion, [PENDING])).get(PENDING, "")
        if directory == HELD and pending.strip() != key.strip():
            self.add(minion, key)
        else:
            KeyManager(self._opts).accept(minion)
        is_accepted = self.is_accepted(minion)
        if is_accepted:
            self.drop_held(minion)
        return is_accepted

    def hold(self, minions: Sequence[str]) -> None:
        """Move these accepted keys out of Salt's directories."""
        for minion, key in self.public_keys(minions).items():
            cache.save_record(self._opts, HELD, minion, {"key": key})
        # This also makes Salt replace the session key that all its minions share.
        KeyManager(self._opts).delete({ACCEPTED: list(minions)})
        if any(map(self.is_accepted, minions)):
            # Salt ignores the error.
            raise OSError(errno.EIO, f"Salt has not deleted the key from {self._opts['pki_dir']}")

    def delete_requests(self, minions: Sequence[str]) -> None:
        """Delete their pending and denied keys. Those never had the session key, so it stays."""
        keys = KeyManager({**self._opts, "rotate_aes_key": False})
        keys.delete({PENDING: list(minions), DENIED: list(minions)})

    def drop_held(self, minion: str) -> None:
        cache.locate_record(self._opts, HELD, minion).unlink(missing_ok=True)

    def add(self, minion: str, public_key: str) -> None:
        """Store an accepted key for a minion that has not contacted the master yet.

        The caller must have verified the key's origin, and that no other key is accepted.
        """
        log.debug("storing an accepted key for minion %s", sanitize(minion))
        if KeyManager(self._opts).store_in_cache(minion, public_key):
            return
        directory = Path(self._opts["pki_dir"]) / ACCEPTED
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(directory / minion, public_key.encode("ascii"), mode=None)

    def delete(self, minion: str) -> bool:
        """Delete all keys of a minion, and return whether there were any."""
        had_key = self.public_key(minion) is not None
        keys = KeyManager(self._opts)
        listing = keys.list_names().items()
        matches = {directory: [minion] for directory, names in listing if minion in names}
        if matches:
            log.debug("deleting the key of minion %s from %s", sanitize(minion), list(matches))
            keys.delete(matches)
        self.drop_held(minion)
        return had_key

    def accepted(self) -> list[str]:
        return self._list_names(ACCEPTED)

    def _list_names(self, directory: str) -> list[str]:
        """Salt 3008 reads every key to list them, which takes over a second for thousands."""
        if not self._stores_files():
            return list(KeyManager(self._opts).list_names().get(directory, ()))
        # Like Salt, treat a missing or unreadable directory as empty.
        with suppress(OSError), os.scandir(Path(str(self._opts["pki_dir"])) / directory) as files:
            return sorted(file.name for file in files if file.is_file() and file.name[0] != ".")
        return []

    def _read_keys(self, minion: str, directories: Iterable[str]) -> Iterator[tuple[str, str]]:
        """Files are read directly, because Salt would list all keys to find one."""
        if not self._stores_files():
            found = KeyManager(self._opts).read(minion)
            for directory in directories:
                if minion in found.get(directory, {}):
                    yield directory, _get_first_key(found[directory][minion])
        elif "/" not in minion and not minion.startswith("."):
            for directory in directories:
                path = Path(str(self._opts["pki_dir"])) / directory / minion
                with suppress(OSError):
                    yield directory, path.read_text(encoding="utf-8", errors="replace")

    def _stores_files(self) -> bool:
        """Return whether the master stores keys as files, which is the default in all versions."""
        driver = self._opts.get("keys.cache_driver", FILE_CACHE_DRIVER)
        return driver == FILE_CACHE_DRIVER and not self._opts.get("cluster_id")


def _get_first_key(key: Any) -> str:
    """Salt 3008 returns a list for denied keys, because one minion name can have several."""
    return str(key[0] if isinstance(key, (list, tuple)) and key else key)
