"""The messages between Salt's process and the child process.

The two share a control socket. For each request, the child creates a socket pair and passes one end
over the control socket. So a signal that interrupts a request cannot leave half a message for the
next one to read, and closing the socket cancels the request.
No other process can reach any of these sockets.
"""

import datetime
import pickle
from multiprocessing.connection import Connection
from typing import Any, Dict, Mapping, NamedTuple, Optional, Tuple, Type

# The newest protocol that Python 3.6 reads.
PICKLE_PROTOCOL = 4
# The ID of the object that describes the plugin call; see ``server.PluginCall``.
PLUGIN_CALL_ID = 0

# The kinds of responses.
VALUE = "value"
ERROR = "error"

_PLAIN_TYPES = (type(None), bool, int, float, str, bytes, datetime.date, datetime.datetime)
# The built-in exceptions that keep their class. Others arrive as subclasses of Exception.
_BUILTIN_ERRORS = (AttributeError, KeyError, OSError, TypeError, ValueError)


class Request(NamedTuple):
    """A call of a method, or without ``object_id`` of a function that has this dotted name."""

    object_id: Optional[int]
    name: str
    args: Tuple[Any, ...]
    kwargs: Dict[str, Any]
    # If so, the result stays in Salt's process, and the response is its ID.
    returns_instance: bool = False


def send(connection: Connection, message: Any) -> None:
    connection.send_bytes(pickle.dumps(to_plain(message), PICKLE_PROTOCOL))


def receive(connection: Connection) -> Any:
    """Wait for a message. Raises EOFError if the other side has closed the connection."""
    return pickle.loads(connection.recv_bytes())


def to_plain(value: Any) -> Any:
    """Convert a value to built-in types, since neither process has the classes of the other.

    An object that is not a container, a string or a number becomes its string form.
    """
    if type(value) in _PLAIN_TYPES:
        return value
    if isinstance(value, Mapping):
        return {to_plain(key): to_plain(item) for key, item in value.items()}
    for container in (list, tuple, set, frozenset):
        if isinstance(value, container):
            return container(to_plain(item) for item in value)
    if isinstance(value, str):
        # Not str(value), which gives the name of an enum member instead of its value.
        return str.__str__(value)
    for number in (int, float):
        if isinstance(value, number):
            return number(value)
    return str(value)


def describe_error(error: Exception) -> Dict[str, Any]:
    """Return an exception's message and the names of its classes, for ``rebuild_error``."""
    return {"classes": [base.__name__ for base in type(error).__mro__], "message": str(error)}


def rebuild_error(description: Mapping[str, Any], salt_exceptions: Any) -> Exception:
    """Return an exception with the class name and message of one from the other process.

    It is an instance of the closest base class that this process has, either in the module
    ``salt_exceptions`` or among the common built-in exceptions.
    """
    builtins = {error.__name__: error for error in _BUILTIN_ERRORS}
    base: Optional[Type[Exception]] = None
    for name in description["classes"]:
        base = base or builtins.get(name) or getattr(salt_exceptions, name, None)
    message = description["message"]
    members = {"__str__": lambda self: message}
    error: Exception = type(description["classes"][0], (base or Exception,), members)(message)
    return error
