"""Read files from the master's file server, as ``state.orchestrate`` finds them in any backend."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.salt.in_process.dispatch import bind

Fileserver = bind("salt.fileserver.Fileserver", returns_instance=True)


class FileServer:
    """Raises UnreachableError if a backend fails. Only the master updates one, such as Git."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = opts
        self._has_file_cache: dict[tuple[str, str], bool] = {}

    def saltenvs(self) -> list[str]:
        with _translate_errors():
            return sorted(map(str, self._server.envs()))

    def has_file(self, path: str, saltenv: str) -> bool:
        if (path, saltenv) not in self._has_file_cache:
            with _translate_errors():
                self._has_file_cache[path, saltenv] = bool(self._locate(path, saltenv))
        return self._has_file_cache[path, saltenv]

    def has_sls(self, sls: str, saltenv: str) -> bool:
        return self.has_file(self._find_sls(sls, saltenv), saltenv)

    def text(self, path: str, saltenv: str) -> str:
        with _translate_errors():
            return Path(self._locate(path, saltenv)).read_text(encoding="utf-8")

    def read_sls(self, sls: str, saltenv: str) -> str:
        return self.text(self._find_sls(sls, saltenv), saltenv)

    def read_yaml(self, path: str, saltenv: str) -> Any:
        """Parse a YAML or JSON file, or return None if it is missing."""
        import yaml

        # YAML's parser also reads JSON, but far more slowly.
        parse = json.loads if path.endswith(".json") else yaml.safe_load
        with _translate_errors():
            file = self._locate(path, saltenv)
            return parse(Path(file).read_text(encoding="utf-8")) if file else None

    def files(self, directory: str, saltenv: str) -> dict[str, Path]:
        """Map the sorted paths below a directory to files. Like Salt's sync, skip bytecode."""
        with _translate_errors():
            paths = self._server.file_list({"saltenv": saltenv, "prefix": directory})
            return {
                path: Path(self._locate(path, saltenv))
                for path in sorted(paths)
                if path.startswith(f"{directory}/") and not path.endswith((".pyc", ".pyo"))
            }

    @cached_property
    def _server(self) -> Any:
        return Fileserver(dict(self._opts))

    def _locate(self, path: str, saltenv: str) -> str:
        return str(self._server.find_file(path, saltenv).get("path") or "")

    def _find_sls(self, sls: str, saltenv: str) -> str:
        path = sls.replace(".", "/")
        return f"{path}.sls" if self.has_file(f"{path}.sls", saltenv) else f"{path}/init.sls"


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
