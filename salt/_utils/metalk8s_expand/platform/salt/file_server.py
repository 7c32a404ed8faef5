"""Read files from the master's file server, across all configured backends.

Files are looked up the same way as by ``state.orchestrate``, so an orchestration sees the same
ones.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.salt_calls.master import Fileserver


class FileServer:
    """A read-only view of the file server. Updating backends such as Git is left to the master.

    Every method raises UnreachableError if a backend fails.
    """

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = opts
        self._has_file_cache: dict[tuple[str, str], bool] = {}

    def has_sls(self, sls: str, saltenv: str) -> bool:
        path = sls.replace(".", "/")
        return any(self.has_file(name, saltenv) for name in (f"{path}.sls", f"{path}/init.sls"))

    def has_file(self, path: str, saltenv: str) -> bool:
        if (path, saltenv) not in self._has_file_cache:
            with _translate_errors():
                found = self._server.find_file(path, saltenv)
            self._has_file_cache[path, saltenv] = bool(found.get("path"))
        return self._has_file_cache[path, saltenv]

    def read_yaml(self, path: str, saltenv: str) -> Any:
        """Parse a YAML or JSON file of a saltenv, or return None if the file is missing."""
        import yaml

        # YAML's parser also reads JSON, but far more slowly.
        parse = json.loads if path.endswith(".json") else yaml.safe_load
        with _translate_errors():
            local_path = self._server.find_file(path, saltenv).get("path")
            return parse(Path(local_path).read_text(encoding="utf-8")) if local_path else None

    def files(self, directory: str, saltenv: str) -> dict[str, Path]:
        """Map the ``salt://`` path of each file below a directory to its path on the master's disk.

        The keys have no ``salt://`` prefix, and are sorted. Compiled Python files are skipped, as
        in Salt's own module synchronization.
        """
        with _translate_errors():
            paths = self._server.file_list({"saltenv": saltenv, "prefix": directory})
            return {
                path: Path(self._server.find_file(path, saltenv)["path"])
                for path in sorted(paths)
                if path.startswith(f"{directory}/") and not path.endswith((".pyc", ".pyo"))
            }

    def text(self, path: str, saltenv: str) -> str:
        with _translate_errors():
            return Path(self._server.find_file(path, saltenv)["path"]).read_text(encoding="utf-8")

    def read_sls(self, sls: str, saltenv: str) -> str:
        path = sls.replace(".", "/")
        name = f"{path}.sls" if self.has_file(f"{path}.sls", saltenv) else f"{path}/init.sls"
        return self.text(name, saltenv)

    def saltenvs(self) -> list[str]:
        with _translate_errors():
            return sorted(map(str, self._server.envs()))

    @cached_property
    def _server(self) -> Fileserver:
        return Fileserver(dict(self._opts))


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    # Each backend can raise any exception of the library behind it.
    except Exception as error:
        raise UnreachableError(
            f"the master's file server cannot be read: {type(error).__name__}: {error}",
            code="file-server-unreadable",
            hint=Hint(
                "check file_roots, fileserver_backend and their sources: ",
                Command("salt-run fileserver.envs"),
            ),
            log="/var/log/salt/master",
        ) from error
