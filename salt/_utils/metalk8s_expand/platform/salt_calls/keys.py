"""Manage minion keys through Salt's key manager."""

from typing import Any, Dict, List, Mapping, Union

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt


@runs_in_salt
class KeyManager:
    """Lists, reads, accepts and deletes minion keys, as ``salt-key`` does.

    Results are grouped by key directory, such as ``minions_pre``.
    """

    def __init__(self, opts: Mapping[str, Any]) -> None:
        import salt.key

        self._keys = salt.key.get_key({**opts, "output": "quiet"})

    def list_names(self) -> Dict[str, List[str]]:
        """Return the names of all minions that have a key."""
        return dict(self._keys.list_keys())

    def read(self, match: Union[str, List[str]]) -> Dict[str, Dict[str, Any]]:
        """Return the PEM text of the keys whose names match a glob, or any of a list of globs."""
        return dict(self._keys.key_str(match))

    def accept(self, match: str) -> None:
        """Accept the pending keys whose names match a glob."""
        self._keys.accept(match=match)

    def delete(self, names_by_directory: Dict[str, List[str]]) -> None:
        self._keys.delete_key(match_dict=names_by_directory)

    def store_in_cache(self, minion: str, public_key: str) -> bool:
        """Store an accepted key in the key cache. Return False if this Salt has no such cache.

        Salt 3008 and later have one, whose default backend is the usual key directory.
        """
        cache = getattr(self._keys, "cache", None)
        if cache is None or not hasattr(self._keys, "DIR_MAP"):
            return False
        cache.store("keys", minion, {"state": "accepted", "pub": public_key})
        return True
