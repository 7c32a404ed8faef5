"""Look files up in the master's file server."""

from typing import Any, Dict, List

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt


@runs_in_salt
class Fileserver:
    """The three methods of ``salt.fileserver.Fileserver`` that the library uses."""

    def __init__(self, opts: Dict[str, Any]) -> None:
        import salt.fileserver

        self._server = salt.fileserver.Fileserver(opts)

    def find_file(self, path: str, saltenv: str) -> Dict[str, Any]:
        """Return a dictionary whose ``path`` is the file on the disk, or is empty or absent."""
        return dict(self._server.find_file(path, saltenv))

    def file_list(self, query: Dict[str, str]) -> List[str]:
        """Return the paths in ``query["saltenv"]`` that start with ``query["prefix"]``."""
        return list(self._server.file_list(query))

    def envs(self) -> List[str]:
        """Return the names of all saltenvs."""
        return list(self._server.envs())
