"""Use the master's configuration, outputters, event bus, file server and minion keys."""

import logging
import sys
from typing import Any, Dict, List, Mapping, Optional, Tuple, Union

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt

log = logging.getLogger(__name__)


@runs_in_salt
def get_python_version() -> Tuple[int, int]:
    """Return the major and minor version of the Python that Salt runs on."""
    return sys.version_info[0], sys.version_info[1]


@runs_in_salt
def read_master_id(conf_file: str) -> str:
    """Return the option ``id`` as Salt computes it from the master's configuration file."""
    import salt.config

    return str(salt.config.master_config(conf_file)["id"])


@runs_in_salt
def has_outputter(opts: Mapping[str, Any], name: str) -> bool:
    return _load_outputter(opts, name) is not None


@runs_in_salt
def run_outputter(opts: Mapping[str, Any], name: str, data: Mapping[str, Any]) -> Optional[str]:
    """Return the text that an outputter makes of ``data``, or None if Salt cannot load it."""
    outputter = _load_outputter(opts, name)
    return None if outputter is None else str(outputter(data))


def _load_outputter(opts: Mapping[str, Any], name: str) -> Any:
    import salt.loader

    try:
        return salt.loader.outputters(dict(opts))[name]
    except KeyError:
        return None
    except Exception as error:  # The loader runs the master's custom modules, which may raise.
        log.debug("cannot load the outputter: %s", error)
        return None


def build_minion_opts(opts: Dict[str, Any]) -> Dict[str, Any]:
    """Return the master's options on top of a minion's, with grains, as ``MasterMinion`` does."""
    import salt.config
    import salt.loader

    path = str(opts.get("conf_file"))
    minion_opts: Dict[str, Any]
    if hasattr(salt.config, "mminion_config"):
        minion_opts = salt.config.mminion_config(path, opts)
        return minion_opts
    # In Salt 3002, these steps are part of the constructor, which also loads every module.
    minion_opts = salt.config.minion_config(path, ignore_config_errors=True, role="master")
    minion_opts.update(opts)
    minion_opts.update(grains=salt.loader.grains(opts), pillar={})
    return minion_opts


@runs_in_salt
def fire_event(opts: Dict[str, Any], tag: str, payload: Dict[str, Any], timeout_ms: int) -> bool:
    """Send one event over a new connection, and return whether the bus accepted it."""
    import salt.utils.event

    with salt.utils.event.get_master_event(opts, opts["sock_dir"], listen=False) as event:
        return bool(event.fire_event(payload, tag, timeout=timeout_ms))


@runs_in_salt
class EventListener:
    def __init__(self, opts: Dict[str, Any]) -> None:
        import salt.utils.event

        self._bus = salt.utils.event.get_master_event(opts, opts["sock_dir"], listen=True)

    def read(self, tag_prefix: str, timeout_s: float) -> Optional[Mapping[str, Any]]:
        """Return the ``tag`` and ``data`` of the next matching event, or None after the timeout."""
        event: Optional[Mapping[str, Any]] = self._bus.get_event(
            wait=timeout_s, tag=tag_prefix, full=True
        )
        return event

    def close(self) -> None:
        self._bus.destroy()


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
        return list(self._server.envs())


@runs_in_salt
class KeyManager:
    """Lists, reads, accepts and deletes minion keys, as ``salt-key`` does.

    Results are grouped by key directory, such as ``minions_pre``.
    """

    def __init__(self, opts: Mapping[str, Any]) -> None:
        import salt.key

        self._keys = salt.key.get_key({**opts, "output": "quiet"})

    def list_names(self) -> Dict[str, List[str]]:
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
