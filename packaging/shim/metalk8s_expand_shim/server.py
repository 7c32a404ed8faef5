"""Execute the child process's requests in Salt's process."""

import itertools
import logging
import ssl
import sys
from multiprocessing.connection import Connection
from typing import Any, Dict, List, Mapping, Optional, Tuple

import salt.version

from metalk8s_expand.platform.salt.in_process import dispatch
from metalk8s_expand.platform.salt.in_process.terminal import logs_to_terminal
from metalk8s_expand_shim import wire
from metalk8s_expand_shim.cancellation import Cancelled, cancel_on_hangup


class PluginCall:
    """One call of a plugin function, as the child process sees it.

    ``plugin`` is the path of the real plugin's file. ``dunders`` are the globals that Salt's loader
    has given the thin plugin, such as ``__opts__``.
    """

    def __init__(
        self,
        plugin: str,
        function: str,
        args: Tuple[Any, ...],
        kwargs: Dict[str, Any],
        dunders: Mapping[str, Any],
    ) -> None:
        self._call = {"plugin": plugin, "function": function, "args": args, "kwargs": kwargs}
        self._dunders = dunders
        # What the child has passed to ``finish``. It stays None if the child dies first.
        self.outcome: Optional[Dict[str, Any]] = None

    def describe(self) -> Dict[str, Any]:
        """Return everything that the child needs to make the call."""
        # The options travel with many requests, and the pillar in them can be megabytes.
        opts = {**self._dunders["__opts__"], "pillar": {}}
        return {
            **self._call,
            "opts": opts,
            "pillar": self._dunders.get("__pillar__") or {},
            "salt_version": salt.version.__version_info__[:2],
            "environment": _describe_trust_store(),
            "terminal_log_level": _find_lowest_level(_list_log_handlers(to_terminal=True)),
            "file_log_level": _find_lowest_level(_list_log_handlers(to_terminal=False)),
        }

    def write_log(self, name: str, level: int, message: str, to_terminal: bool) -> None:
        """Pass a log message either to Salt's handlers for the terminal, or to all the others."""
        # Salt's logger class requires this entry in ``extra``.
        extra = {"exc_info_on_loglevel": None}
        logger = logging.getLogger(name)
        record = logger.makeRecord(name, level, "", 0, "%s", (message,), None, extra=extra)
        for handler in _list_log_handlers(to_terminal):
            if level >= handler.level:
                handler.handle(record)

    def finish(self, outcome: Dict[str, Any]) -> None:
        self.outcome = outcome


def _describe_trust_store() -> Dict[str, str]:
    """Return the environment variables that make OpenSSL trust the same CAs as this process.

    The child's OpenSSL would look for them in a directory of the machine on which it was built.
    """
    paths = ssl.get_default_verify_paths()
    variables = {"SSL_CERT_FILE": paths.cafile, "SSL_CERT_DIR": paths.capath}
    return {name: path for name, path in variables.items() if path}


def _list_log_handlers(to_terminal: bool) -> List[logging.Handler]:
    handlers = logging.getLogger().handlers
    return [handler for handler in handlers if logs_to_terminal(handler) == to_terminal]


def _find_lowest_level(handlers: List[logging.Handler]) -> int:
    """Return the lowest level that any of these handlers would receive and write."""
    lowest = min((handler.level for handler in handlers), default=sys.maxsize)
    return max(lowest, logging.getLogger().level)


class Server:
    """Makes the child's calls, and holds the objects that it has created."""

    def __init__(self, call: PluginCall) -> None:
        self._objects: Dict[int, Any] = {wire.PLUGIN_CALL_ID: call}
        self._next_ids = itertools.count(wire.PLUGIN_CALL_ID + 1)

    def handle(self, connection: Connection) -> None:
        """Read one request, and send the response. Stop if the child gives up on it."""
        try:
            fields, released_ids = wire.receive(connection)
        except (EOFError, OSError):
            return
        try:
            with cancel_on_hangup(connection.fileno()):
                response = (wire.VALUE, self._execute(wire.Request(*fields), released_ids))
        except Cancelled:
            return
        except Exception as error:
            response = (wire.ERROR, wire.describe_error(error))
        try:
            wire.send(connection, response)
        except OSError:
            return

    def _execute(self, request: wire.Request, released_ids: List[int]) -> Any:
        for object_id in released_ids:
            self._objects.pop(object_id, None)
        if request.object_id is None:
            target = dispatch.resolve(request.name)
        else:
            target = getattr(self._objects[request.object_id], request.name)
        result = target(*request.args, **request.kwargs)
        if not request.returns_instance:
            return result
        object_id = next(self._next_ids)
        self._objects[object_id] = result
        return object_id
