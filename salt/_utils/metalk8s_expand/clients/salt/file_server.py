"""The files that the master's file server serves through all configured backends.

The lookup is that of ``state.orchestrate``, so an orchestration finds the same files.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from metalk8s_expand.errors import UnreachableError


class FileServer:
    """The files of one master. The master updates backends such as Git; this class does not."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = opts
        self._known: dict[tuple[str, str], bool] = {}

    def has(self, sls: str, saltenv: str) -> bool:
        """Return whether a saltenv has an SLS of this name (``a.b``). Raises UnreachableError."""
        if (sls, saltenv) not in self._known:
            path = sls.replace(".", "/")
            self._known[sls, saltenv] = any(
                self.has_file(name, saltenv) for name in (f"{path}.sls", f"{path}/init.sls")
            )
        return self._known[sls, saltenv]

    def has_file(self, path: str, saltenv: str) -> bool:
        """Return whether a saltenv has a file of this path. Raises UnreachableError."""
        with _reading():
            return bool(self._server.find_file(path, saltenv).get("path"))

    def document(self, path: str, saltenv: str) -> Any:
        """Return the parsed YAML file of a saltenv, or None if the saltenv does not have it.

        Raises UnreachableError, also when the file is not YAML.
        """
        import yaml

        with _reading():
            local = self._server.find_file(path, saltenv).get("path")
            return yaml.safe_load(Path(local).read_text(encoding="utf-8")) if local else None

    def files(self, directory: str, saltenv: str) -> dict[str, Path]:
        """Return the files below a directory of a saltenv by their paths in it, sorted.

        Compiled Python files are left out, as Salt's own synchronization does. Raises
        UnreachableError.
        """
        with _reading():
            listed = self._server.file_list({"saltenv": saltenv, "prefix": directory})
            return {
                path: Path(self._server.find_file(path, saltenv)["path"])
                for path in sorted(listed)
                if path.startswith(f"{directory}/") and not path.endswith((".pyc", ".pyo"))
            }

    def text(self, path: str, saltenv: str) -> str:
        """Return the text of a file of a saltenv. Raises UnreachableError, also without it."""
        with _reading():
            return Path(self._server.find_file(path, saltenv)["path"]).read_text(encoding="utf-8")

    def sls_text(self, sls: str, saltenv: str) -> str:
        """Return the source of an SLS (``a.b``). Raises UnreachableError, also without it."""
        path = sls.replace(".", "/")
        name = f"{path}.sls" if self.has_file(f"{path}.sls", saltenv) else f"{path}/init.sls"
        return self.text(name, saltenv)

    def saltenvs(self) -> list[str]:
        """Return the names of all saltenvs, sorted. Raises UnreachableError."""
        with _reading():
            return sorted(map(str, self._server.envs()))

    @cached_property
    def _server(self) -> Any:
        import salt.fileserver

        return salt.fileserver.Fileserver(dict(self._opts))


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    # A backend raises what the library that it uses raises.
    except Exception as error:
        raise UnreachableError(
            f"the master's file server cannot be read: {type(error).__name__}: {error}",
            hint="check file_roots, fileserver_backend and their sources: salt-run fileserver.envs",
            log="/var/log/salt/master",
        ) from error
