"""Read, accept, hold and delete minion keys on the Salt master.

A *held* key has been verified, and is kept in our cache instead of in Salt's directories. Its name
stays taken, but the master neither trusts the minion nor counts it as a target.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from salt.exceptions import SaltException

from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.in_process.dispatch import bind, read_salt_release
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
# Its default backend is the usual key directory. The library never runs outside such a Salt.
FIRST_SALT_WITH_KEY_CACHE = 3008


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
        stored: dict[str, str] = {}
        if requested and not self._stores_files():
            match = sorted(requested) if len(requested) <= MAX_NAMES_PER_MATCH else "*"
            found = self._open_manager().key_str(match)
            # The accepted keys come last and replace the others.
            for directory in reversed(KEY_DIRECTORIES):
                keys = found.get(directory, {}).items()
                stored |= {name: _get_first_key(key) for name, key in keys if name in requested}
            requested &= cache.list_records(self._opts, HELD)
        return stored | {name: key[1] for name in requested if (key := self.public_key(name))}

    def accept(self, minion: str) -> bool:
        """Accept a minion's held or pending key, and return whether it is then accepted."""
        log.debug("accepting the key of minion %s", sanitize(minion))
        directory, key = self.public_key(minion) or ("", "")
        pending = dict(self._read_keys(minion, [PENDING])).get(PENDING, "")
        if directory == HELD and pending.strip() != key.strip():
            self.add(minion, key)
        else:
            self._open_manager().accept(match=minion)
        is_accepted = self.is_accepted(minion)
        if is_accepted:
            self.drop_held(minion)
        return is_accepted

    def hold(self, minions: Sequence[str]) -> None:
        """Move these accepted keys out of Salt's directories."""
        for minion, key in self.public_keys(minions).items():
            cache.save_record(self._opts, HELD, minion, {"key": key})
        try:
            # This also makes Salt replace the session key that all its minions share.
            self._open_manager().delete_key(match_dict={ACCEPTED: list(minions)})
        except SaltException as error:
            raise OSError(errno.EIO, str(error)) from error
        if any(map(self.is_accepted, minions)):
            # Before 3008, Salt ignores the error.
            raise OSError(errno.EIO, f"Salt has not deleted the key from {self._opts['pki_dir']}")

    def delete_requests(self, minions: Sequence[str]) -> None:
        """Delete their pending and denied keys. Those never had the session key, so it stays."""
        manager = self._open_manager(rotate_aes_key=False)
        manager.delete_key(match_dict={PENDING: list(minions), DENIED: list(minions)})

    def drop_held(self, minion: str) -> None:
        cache.locate_record(self._opts, HELD, minion).unlink(missing_ok=True)

    def add(self, minion: str, public_key: str) -> None:
        """Store an accepted key for a minion that has not contacted the master yet.

        The caller must have verified the key's origin, and that no other key is accepted.
        """
        log.debug("storing an accepted key for minion %s", sanitize(minion))
        if read_salt_release() >= FIRST_SALT_WITH_KEY_CACHE:
            entry = {"state": "accepted", "pub": public_key}
            self._open_manager().cache.store("keys", minion, entry)
            return
        directory = Path(self._opts["pki_dir"]) / ACCEPTED
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(directory / minion, public_key.encode("ascii"), mode=None)

    def delete(self, minion: str) -> bool:
        """Delete all keys of a minion, and return whether there were any."""
        had_key = self.public_key(minion) is not None
        manager = self._open_manager()
        listing = manager.list_keys().items()
        matches = {directory: [minion] for directory, names in listing if minion in names}
        if matches:
            log.debug("deleting the key of minion %s from %s", sanitize(minion), list(matches))
            manager.delete_key(match_dict=matches)
        self.drop_held(minion)
        return had_key

    def accepted(self) -> list[str]:
        return self._list_names(ACCEPTED)

    def _list_names(self, directory: str) -> list[str]:
        """Salt 3008 reads every key to list them, which takes over a second for thousands."""
        if not self._stores_files():
            return list(self._open_manager().list_keys().get(directory, ()))
        # Like Salt, treat a missing or unreadable directory as empty.
        with suppress(OSError), os.scandir(Path(str(self._opts["pki_dir"])) / directory) as files:
            return sorted(file.name for file in files if file.is_file() and file.name[0] != ".")
        return []

    def _read_keys(self, minion: str, directories: Iterable[str]) -> Iterator[tuple[str, str]]:
        """Files are read directly, because Salt would list all keys to find one."""
        if not self._stores_files():
            found = self._open_manager().key_str(minion)
            for directory in directories:
                if minion in found.get(directory, {}):
                    yield directory, _get_first_key(found[directory][minion])
        elif "/" not in minion and not minion.startswith("."):
            for directory in directories:
                path = Path(str(self._opts["pki_dir"])) / directory / minion
                with suppress(OSError):
                    yield directory, path.read_text(encoding="utf-8", errors="replace")

    def _open_manager(self, **options: object) -> Any:
        """Return the object behind ``salt-key``. It groups keys by directory, and matches globs."""
        get_key = bind("salt.key.get_key", returns_instance=True)
        return get_key({**self._opts, "output": "quiet", **options})

    def _stores_files(self) -> bool:
        """Return whether the master stores keys as files, which is the default in all versions."""
        driver = self._opts.get("keys.cache_driver", FILE_CACHE_DRIVER)
        return driver == FILE_CACHE_DRIVER and not self._opts.get("cluster_id")


def _get_first_key(key: Any) -> str:
    """Salt 3008 returns a list for denied keys, because one minion name can have several."""
    return str(key[0] if isinstance(key, (list, tuple)) and key else key)
